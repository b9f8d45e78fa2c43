"""Prepare Victor Zhou's easy-VQA for `experiment=easy_vqa`, and score an export in transformers.

pip install easy-vqa
python scripts/studies/study_easy_vqa.py prepare vqa
python scripts/studies/study_easy_vqa.py score my_vqa

docs/pretraining.md has the commands between the two. This script does not import dd_lightning.
"""

from __future__ import annotations

import argparse
import json
import random
from collections import Counter, defaultdict
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

import tokenizers
import transformers
from PIL import Image

ENCODER = "facebook/dinov2-small"
LAYERS = 4
PIXELS = 42  # nine tokens for a picture
VALIDATION_PICTURES = 50
BATCH = 64
TEMPLATE = (
    "{% for message in messages %}"
    "{{ message.content }}{{ eos_token if message.role == 'assistant' else ' ' }}"
    "{% endfor %}"
)


class Question(NamedTuple):
    text: str
    answer: str
    picture: str  # its path


def read_questions(split: str) -> list[Question]:
    """Return the questions of "train" or "test"."""
    import easy_vqa

    paths = getattr(easy_vqa, f"get_{split}_image_paths")()
    rows = zip(*getattr(easy_vqa, f"get_{split}_questions")(), strict=True)
    return [Question(text, answer, paths[picture]) for text, answer, picture in rows]


def write_conversations(file: Path, conversations: Sequence[Sequence[Question]]) -> None:
    with file.open("w") as lines:
        for questions in conversations:
            texts = [
                {"user": question.text, "assistant": question.answer} for question in questions
            ]
            print(json.dumps({"image": questions[0].picture, "texts": texts}), file=lines)


def write_data(folder: Path, questions: Sequence[Question]) -> None:
    """Write a picture's questions as one conversation, so that they share a pass of the encoder.

    Validation asks each question alone, because earlier answers give later ones away.
    """
    by_picture = defaultdict(list)
    draw = random.Random(0)
    for question in questions:
        by_picture[question.picture].append(question)
    conversations = [draw.sample(own, len(own)) for own in by_picture.values()]
    held_out = conversations[:VALIDATION_PICTURES]
    trained = conversations[VALIDATION_PICTURES:]
    write_conversations(folder / "train.jsonl", trained)
    write_conversations(folder / "val.jsonl", [[question] for own in held_out for question in own])


def write_tokenizer(folder: Path, questions: Sequence[Question]) -> None:
    """Write a tokenizer with one token for each word."""
    words = tokenizers.Tokenizer(tokenizers.models.WordLevel(unk_token="<unk>"))
    words.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    trainer = tokenizers.trainers.WordLevelTrainer(special_tokens=["<unk>", "<end>"])
    words.train_from_iterator(
        (f"{question.text} {question.answer}" for question in questions), trainer
    )
    transformers.PreTrainedTokenizerFast(
        tokenizer_object=words, unk_token="<unk>", eos_token="<end>", chat_template=TEMPLATE
    ).save_pretrained(folder)


def write_encoder(folder: Path) -> None:
    """Write the encoder's first layers. Its usual crop would cut the shapes at a picture's edge."""
    sizes = {"size": {"height": PIXELS, "width": PIXELS}, "do_center_crop": False}
    transformers.AutoImageProcessor.from_pretrained(ENCODER, **sizes).save_pretrained(folder)
    fields = transformers.AutoConfig.from_pretrained(ENCODER).to_dict()
    fields |= {"num_hidden_layers": LAYERS, "out_indices": None, "out_features": None}
    del fields["stage_names"]
    config = transformers.Dinov2Config(**fields)
    transformers.AutoModel.from_pretrained(ENCODER, config=config).save_pretrained(folder)


def prepare(folder: Path) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    questions = read_questions("train")
    write_data(folder, questions)
    write_tokenizer(folder / "tokenizer", questions)
    write_encoder(folder / "encoder")


def share_right(model: Any, processor: Any, questions: Sequence[Question]) -> float:
    """Ask each question alone, and return the share of answers that `generate` writes exactly."""
    right = 0
    for start in range(0, len(questions), BATCH):
        batch = questions[start : start + BATCH]
        chats = [
            [
                {
                    "role": "user",
                    "content": [{"type": "image"}, {"type": "text", "text": question.text}],
                }
            ]
            for question in batch
        ]
        prompts = processor.apply_chat_template(chats, add_generation_prompt=True)
        images = [Image.open(question.picture).convert("RGB") for question in batch]
        inputs = processor(images, prompts, padding=True, padding_side="left", return_tensors="pt")
        ids = model.generate(**inputs, max_new_tokens=4)[:, inputs["input_ids"].shape[1] :]
        written = processor.batch_decode(ids, skip_special_tokens=True)
        right += sum(
            text.strip() == question.answer for text, question in zip(written, batch, strict=True)
        )
    return right / len(questions)


def with_swapped_pictures(questions: Sequence[Question]) -> list[Question]:
    pictures = sorted({question.picture for question in questions})
    others = dict(zip(pictures, pictures[1:] + pictures[:1], strict=True))
    return [question._replace(picture=others[question.picture]) for question in questions]


def share_guessed(trained: Sequence[Question], asked: Sequence[Question]) -> float:
    """Return the score of giving each question its most frequent answer in training."""
    counts = Counter((question.text, question.answer) for question in trained)
    guesses = dict(sorted(counts, key=counts.__getitem__))
    return sum(guesses.get(question.text) == question.answer for question in asked) / len(asked)


def score(export: Path) -> None:
    model = transformers.AutoModelForImageTextToText.from_pretrained(export)
    processor = transformers.AutoProcessor.from_pretrained(export)
    questions = read_questions("test")
    swapped = with_swapped_pictures(questions)
    print(f"right answers to {len(questions):,} test questions")
    print(f"with their pictures: {share_right(model, processor, questions):.1%}")
    print(f"with swapped pictures: {share_right(model, processor, swapped):.1%}")
    print(f"by the most frequent answer: {share_guessed(read_questions('train'), questions):.1%}")


def main() -> None:
    steps = {"prepare": prepare, "score": score}
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("step", choices=steps)
    parser.add_argument("folder", type=Path, help="where to write the data, or the export to score")
    arguments = parser.parse_args()
    transformers.logging.set_verbosity_error()  # it would list the encoder's unused layers
    steps[arguments.step](arguments.folder)


if __name__ == "__main__":
    main()
