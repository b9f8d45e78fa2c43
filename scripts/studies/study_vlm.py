"""Does a VLM that two learners train, one of them killed, answer from what it sees?

python scripts/studies/study_vlm.py runs/questions [trainer.max_steps=400 ...]

It writes questions about Zalando's Fashion-MNIST photos in the_cauldron's layout, launches
`task=vlm` on a frozen DINOv2-small and Pythia-14M, and exports the model. transformers alone then
answers questions about the test photos through `generate`: with the right ones, and shuffled.
"""

from __future__ import annotations

import argparse
import gzip
import io
import json
import random
import subprocess
import sys
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import transformers
from PIL import Image

VISION = "facebook/dinov2-small"
LANGUAGE = "EleutherAI/pythia-14m"
PIXELS = 56  # 16 tokens an image
SHARDS = 4
TRAINED = 8000
HELD_OUT = 400
BATCH = 50
ARTICLES = {  # in the order of the labels, each with its place
    "A top.": "On the body.",
    "Trousers.": "On the legs.",
    "A pullover.": "On the body.",
    "A dress.": "On the body.",
    "A coat.": "On the body.",
    "A sandal.": "On the feet.",
    "A shirt.": "On the body.",
    "A sneaker.": "On the feet.",
    "A bag.": "On the shoulder.",
    "A boot.": "On the feet.",
}
QUESTIONS = {"What is this?": [*ARTICLES], "Where is it worn?": [*ARTICLES.values()]}
SETTINGS = f"""
    task=vlm learners=2 trainer.max_steps=200 chaos=kill_learner chaos.at_step=60
    task.module.language={LANGUAGE} task.module.pretrained=true task.module.freeze=[vision]
    task.module.optimizer.lr=2e-3 task.module.optimizer.warmup_steps=10
    task.data.batch_size=8 task.data.validation_samples=32 evaluate.every_s=3600
"""


def read_photos(folder: Path, split: str, count: int) -> tuple[list[Image.Image], list[int]]:
    """The first photos of a split, and their labels."""
    pixels = gzip.decompress((folder / f"{split}-images-idx3-ubyte.gz").read_bytes())[16:]
    labels = gzip.decompress((folder / f"{split}-labels-idx1-ubyte.gz").read_bytes())[8:]
    photos = np.frombuffer(pixels, np.uint8).reshape(-1, 28, 28)[:count]
    return [Image.fromarray(photo).convert("RGB") for photo in photos], list(labels[:count])


def write_questions(folder: Path, photos: list[Image.Image], labels: list[int]) -> None:
    """A row for each photo, with both questions in a random order."""
    rows = []
    draw = random.Random(0)
    for photo, label in zip(photos, labels, strict=True):
        png = io.BytesIO()
        photo.save(png, "PNG")
        texts = [
            {"user": question, "assistant": QUESTIONS[question][label], "source": "Fashion-MNIST"}
            for question in draw.sample(list(QUESTIONS), 2)
        ]
        rows.append({"images": [{"bytes": png.getvalue(), "path": None}], "texts": texts})
    folder.mkdir(parents=True)
    for shard in range(SHARDS):
        file = folder / f"train-{shard:05d}-of-{SHARDS:05d}.parquet"
        pq.write_table(pa.Table.from_pylist(rows[shard::SHARDS]), file, row_group_size=100)


def write_encoder(folder: Path) -> None:
    """The encoder as it is published, with a processor for small images."""
    sizes = {"size": {"shortest_edge": PIXELS}, "crop_size": {"height": PIXELS, "width": PIXELS}}
    transformers.AutoImageProcessor.from_pretrained(VISION, **sizes).save_pretrained(folder)
    transformers.AutoModel.from_pretrained(VISION).save_pretrained(folder)


def ask(model: Any, processor: Any, question: str, photos: list[Image.Image]) -> list[str]:
    """The answer for each photo."""
    content = [{"type": "image"}, {"type": "text", "text": question}]
    messages = [{"role": "user", "content": content}]
    prompt = processor.apply_chat_template(messages, add_generation_prompt=True)
    answers = []
    for start in range(0, len(photos), BATCH):
        batch = photos[start : start + BATCH]
        inputs = processor(batch, [prompt] * len(batch), return_tensors="pt")
        ids = model.generate(**inputs, max_new_tokens=8)[:, inputs["input_ids"].shape[1] :]
        answers += [text.strip() for text in processor.batch_decode(ids, skip_special_tokens=True)]
    return answers


def score(export: Path, photos: list[Image.Image], labels: list[int]) -> None:
    """Print the share of answers that are right to the letter."""
    model = transformers.AutoModelForImageTextToText.from_pretrained(export)
    processor = transformers.AutoProcessor.from_pretrained(export)
    orders = {"right_images": photos, "shuffled": random.Random(0).sample(photos, len(photos))}
    for question, answers in QUESTIONS.items():
        expected = np.array(answers)[labels]
        shares = {
            name: np.mean(expected == ask(model, processor, question, shown))
            for name, shown in orders.items()
        }
        print(json.dumps({"question": question, **shares}), flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", type=Path, help="a new one, for the data, the run and the export")
    parser.add_argument("overrides", nargs="*", help="of `dd-lightning launch`")
    parser.add_argument(
        "--photos",
        type=Path,
        default="/usr/share/datasets/fashion-mnist",
        help="its four .gz files; default: where Debian's dataset-fashion-mnist has them",
    )
    arguments = parser.parse_args()
    folder = arguments.folder.absolute()
    write_questions(folder / "questions", *read_photos(arguments.photos, "train", TRAINED))
    write_encoder(folder / "encoder")
    paths = ["task.data.train=questions", "task.module.vision=encoder", "hydra.run.dir=run"]
    launch = ["launch", *SETTINGS.split(), *paths, *arguments.overrides]
    for command in (launch, ["export", "run", "--format", "hf", "--out", "export"]):
        subprocess.run([sys.executable, "-m", "dd_lightning.cli", *command], cwd=folder, check=True)
    score(folder / "export", *read_photos(arguments.photos, "t10k", HELD_OUT))


if __name__ == "__main__":
    main()
