"""Small copies of published layouts: each is read as its publisher means it, or refused by name."""

from __future__ import annotations

import json

import numpy as np
import pytest

from dd_lightning.errors import SettingError
from dd_lightning.tasks.data.formats import reading
from dd_lightning.tasks.data.images import decode_image
from dd_lightning.tasks.streaming import CaptionStreamDataModule as Captions
from dd_lightning.tasks.streaming import ClassStreamDataModule as Classes
from dd_lightning.tasks.streaming import TextStreamDataModule as Texts
from tests.support.streamed_data import (
    END,
    FIRST_NUMBER,
    Model,
    attached,
    encoded,
    numbers_in,
    one_epoch,
    photo,
    put,
    swatch,
    swatches_in,
    tar_of,
    train,
    write_rows,
)

pytestmark = pytest.mark.unit
ALL = list(range(40))
RIVER, HOUSE = Model.tokenizer.encode("river house").ids


@pytest.fixture
def root(tmp_path):
    put(tmp_path / "data/README.md", "999 is no data\n" * 5000)
    return tmp_path / "data"


@pytest.fixture
def stream(tmp_path):
    def make(kind, source, **settings):
        given = {"batch_size": 4, "max_skipped": 0} | (
            {"sequence_length": 10} if kind is Texts else {}
        )
        data = attached(kind(source, **given | settings), tmp_path / "run")
        data.prepare_data()
        return data

    return make


def everything(data):
    return sorted(one_epoch(data, 12) + numbers_in(data.val_dataloader()))


def cell(number):
    return {"bytes": swatch(number), "path": None}


def llava(question, answer):
    return [{"from": "human", "value": question}, {"from": "gpt", "value": str(answer)}]


def openai(question, answer):
    return [{"role": "user", "content": question}, {"role": "assistant", "content": answer}]


def parts(text, images=0):
    return [{"type": "image", "text": None}] * images + [{"type": "text", "text": text}]


def put_images(folder):
    for n in ALL:
        put(folder / f"{n}.bmp", swatch(n))


ABOUT_IMAGES = {
    "cauldron/train-0.parquet": lambda n, k: {
        "images": [cell(n)] * k,
        "texts": [{"user": "river", "assistant": str(n), "source": "a"}],
    },
    "trl.arrow": lambda n, k: {
        "images": [cell(n)] * k,
        "messages": openai(parts("river", k), parts(str(n))),
    },
    "llava.json": lambda n, k: (
        {"conversations": llava("<image>\n" * k + "river", n)}
        | [{}, {"image": f"{n}.bmp"}, {"image": [f"{n}.bmp"] * 2}][k]
    ),
    "qwen.jsonl": lambda n, k: {
        "messages": openai([{"type": "image", "image": f"{n}.bmp"}] * k + parts("river"), str(n))
    },
}


@pytest.mark.parametrize("name", ABOUT_IMAGES)
def test_conversations_with_several_images_or_none(stream, root, name, monkeypatch):
    monkeypatch.setattr(reading, "BLOCK_BYTES", 100)
    write_rows(root / name, (ABOUT_IMAGES[name](n, n % 3) for n in ALL), 7)
    if ".json" in name:
        put_images(root / "images")
    data = stream(Captions, root)
    assert everything(data) == ALL
    for batch in [*train(data, 3), *data.val_dataloader()]:
        numbers = numbers_in([batch])
        assert swatches_in(batch) == [n for n in numbers for _ in range(n % 3)]
        for row, n in enumerate(numbers):
            ids, answer = batch["input_ids"][row], [FIRST_NUMBER + n, END]
            assert ids[batch["attention_mask"][row] == 1].tolist() == [1] * (n % 3) + [
                RIVER,
                *answer,
            ]
            assert ids[batch["labels"][row] != -100].tolist() == answer


def test_bad_conversations_are_counted_and_captions_mix_with_the_good(stream, root):
    turns = [llava("<image><image>", 1), llava("river", " "), *(llava("a", n) for n in range(4))]
    chats = write_rows(root / "a.parquet", ({"image": cell(0), "conversations": t} for t in turns))
    pairs = put(root / "b.tar", tar_of([("9", {"bmp": swatch(9), "txt": b"9"})]))
    data = stream(Captions, {chats: 1, pairs: 1}, validation=False, max_skipped=0.1)
    assert all((batch["labels"] == FIRST_NUMBER + 9).sum() == 2 for batch in train(data, 4))
    reasons = {"not as many images as <image> marks", "conversation without an answer"}
    assert set(data.account().notes["skipped"]) == reasons


CHATS = {
    "smoltalk.parquet": lambda n: {"messages": openai("river house", str(n)), "prompt": "x"},
    "sharegpt.json": lambda n: {"system": "river", "conversations": llava("house", n)},
    "alpaca.json": lambda n: {"instruction": "river", "input": "house", "output": str(n)},
    "trl.jsonl.gz": lambda n: {"prompt": "river house", "completion": str(n)},
    "tokenized.arrow": lambda n: {
        "input_ids": [RIVER, HOUSE, FIRST_NUMBER + n, END, 5],
        "labels": [-100, -100, FIRST_NUMBER + n, END, 5],
        "attention_mask": [1, 1, 1, 1, 0],
    },
}


@pytest.mark.parametrize("name", CHATS)
def test_chats_are_packed_whole_with_the_loss_on_the_answers(stream, root, name):
    write_rows(root / name, map(CHATS[name], ALL))
    data, resumed = stream(Texts, root), stream(Texts, root)
    assert everything(data) == ALL
    resumed.load_state_dict(data.state_dict())
    batches = train(data, 2)
    assert numbers_in(train(resumed, 2)) == numbers_in(batches)
    a, b = (FIRST_NUMBER + n for n in numbers_in(batches)[:2])
    assert {key: rows[0].tolist() for key, rows in batches[0].items()} == {
        "input_ids": [RIVER, HOUSE, a, END, RIVER, HOUSE, b, END, END, END],
        "labels": [-100, -100, a, END, -100, -100, b, END, -100, -100],
        "position_ids": [0, 1, 2, 3, 0, 1, 2, 3, 0, 1],
    }


def test_long_chats_and_unknown_tokens_are_in_the_account(stream, root):
    rows = [{"messages": openai(*texts)} for texts in (("a " * 20, "1"), ("a", "2 " * 20))]
    write_rows(root / "a.jsonl", [*rows, {"text": "3 zebra zebra"}])
    data = stream(Texts, root, validation=False, max_skipped=0.1)
    assert set(numbers_in(train(data, 2))) == {2, 3}
    notes = data.account().notes
    assert {why: one["count"] for why, one in (notes["cut"] | notes["skipped"]).items()} == {
        "conversation of more than 10 tokens": 1,
        "no answer within the length of a sequence": 1,
        "tokens that the tokenizer does not know": 2,
    }


@pytest.mark.parametrize("path", ["", "annotations/captions_train2017.json"])
def test_coco_gives_each_epoch_another_caption(stream, root, path):
    for split, numbers in (("train2017", ALL[:32]), ("val2017", ALL[32:])):
        images = [{"id": n, "file_name": f"{n % 32}.bmp"} for n in numbers]
        notes = [{"image_id": n, "caption": f"{n + k}\n"} for k in (0, 100) for n in numbers]
        boxes = [{"image_id": 0, "bbox": [0] * 9000}]
        for name, own in (("captions", notes), ("instances", boxes)):
            whole = {"info": {}, "images": images, "annotations": own}
            put(root / f"annotations/{name}_{split}.json", json.dumps(whole))
        for n in numbers:
            put(root / split / f"{n % 32}.bmp", swatch(n))
    data = stream(Captions, root / path, validation=root if path else None)
    batches, held_out = train(data, 16), list(data.val_dataloader())
    assert sorted(numbers_in(batches)) == [*range(32), *range(100, 132)]
    assert sorted(numbers_in(held_out)) == ALL[32:]
    assert all(swatches_in(b) == [n % 100 for n in numbers_in([b])] for b in batches + held_out)


CAPTIONS = {
    "captions.txt": "image,caption\n" + "".join(f"{n}.bmp,{n}\n" for n in ALL),
    "Flickr8k.token.txt": "".join(f"{n}.bmp#0\t{n}\n" for n in ALL),
    "dataset_flickr8k.json": json.dumps(
        {"images": [{"filename": f"{n}.bmp", "sentences": [{"raw": str(n)}]} for n in ALL]}
    ),
    "blip.json": json.dumps([{"image": f"{n}.bmp", "caption": f"a\n\n{n}"} for n in ALL]),
    "long.csv": "image,caption\n" + "".join(f"{n}.bmp,{n:<{140_000 * (n == 5)}}\n" for n in ALL),
}


@pytest.mark.parametrize("name", CAPTIONS)
def test_images_are_found_near_their_captions_or_by_a_setting(stream, root, name):
    put(root / name, CAPTIONS[name])
    put_images(root / "Flicker8k_Dataset")
    assert everything(stream(Captions, root)) == ALL
    elsewhere = (root / "Flicker8k_Dataset").rename(root.parent / "elsewhere")
    with pytest.raises(SettingError, match=r"task.data.image_folder"):
        stream(Captions, root)
    assert everything(stream(Captions, root, image_folder=str(elsewhere))) == ALL


@pytest.mark.parametrize("key", ["caption", "turns"])
def test_the_json_in_a_tar_has_whole_captions_and_conversations(stream, root, key):
    rows = [json.dumps({"caption": f"a\n\n{n}", "turns": llava("a", n)}).encode() for n in ALL]
    put(root / "0.tar", tar_of((n, {"bmp": swatch(n), "json": rows[n]}) for n in ALL))
    assert everything(stream(Captions, root, caption_column=key)) == ALL


@pytest.mark.parametrize("kind", ["megatron", "prefix", "shards", "datatrove", "parquet", "csv"])
def test_the_data_wins_over_what_lies_beside_it(stream, root, kind):
    ids = np.arange(FIRST_NUMBER, FIRST_NUMBER + 40, dtype="<u4")
    put(root / "gpt2-merges.txt", "998 997\n" * 500)
    put(root / "urls.txt", "996")
    if kind == "parquet":
        write_rows(root / "a.parquet", ({"input_ids": [one]} for one in ids.tolist()))
    elif kind == "csv":
        put(root / "a.csv", "text\n" + "".join(f"{n} , a\n" for n in ALL))
    else:
        put(root / ("a.ds" if kind == "datatrove" else "a.bin"), ids.tobytes())
        put(root / "a.ds.metadata", "gpt2|4\n40\n")
    if kind in ("megatron", "prefix"):
        put(root / "a.idx", b"MMIDIDX\0\0" + (1).to_bytes(8, "little") + b"\4" + bytes(999))
    assert everything(stream(Texts, root / "a" if kind == "prefix" else root)) == ALL


@pytest.mark.parametrize(
    ("name", "content"),
    [("a.h5", "x" * 999), ("a.json", '{"body": "x"}\n' * 99), ("model.bin", "PK\3\4" * 999)],
    ids=["unknown", "other key", "weights"],
)
def test_leaving_out_more_than_is_kept_is_refused_by_name(stream, root, name, content):
    put(root / name, content)
    with pytest.raises(SettingError, match=name):
        stream(Texts, root)
    put(root / "notes.txt", "a few words")
    with pytest.raises(SettingError, match=rf"more than it keeps.*{name}.*notes.txt"):
        stream(Texts, root)


def test_a_subset_without_text_is_left_out_and_validation_may_have_its_own_format(stream, root):
    write_rows(root / "web/train-0.parquet", ({"text": str(n)} for n in ALL[1:]))
    write_rows(root / "code/train-0.parquet", [{"id": "a"}])
    write_rows(root / "val.jsonl", [{"text": "0"}])
    data = stream(Texts, root)
    assert everything(data) == ALL
    assert "code/train-0.parquet" in "".join(data.account().lines_of("left_out"))


def test_class_folders_win_over_an_archive(stream, root):
    for name in ("train/cat", "train/dog", "val/cat"):
        put_images(root / name)
    put(root / "devkit.tar", tar_of([("notes", {"txt": b"words"})]))
    assert stream(Classes, root).classes == ("cat", "dog")
    only_validates = stream(Classes, False, validation=root / "train")
    assert sum(len(batch["labels"]) for batch in only_validates.val_dataloader()) == 80


def test_zero_shot_takes_the_test_split_and_the_names_beside_its_tars(stream, root):
    for split, numbers in (("train", ALL[:30]), ("test", ALL[30:])):
        samples = ((n, {"bmp": swatch(n), "cls": b"%d" % (n % 2), "txt": b"a"}) for n in numbers)
        put(root / split / "0.tar", tar_of(samples))
    put(root / "classnames.txt", "cat\ndog\n")
    batches = list(stream(Captions, root, zero_shot=root).val_dataloader()[1])
    assert sorted(n for batch in batches for n in swatches_in(batch)) == ALL[30:]
    assert batches[0]["class_names"] == ("cat", "dog")


def test_broken_exif_does_not_spoil_an_image():
    assert decode_image(encoded(photo(0), "PNG", exif=b"Exif\0\0broken")).size == (12, 8)
