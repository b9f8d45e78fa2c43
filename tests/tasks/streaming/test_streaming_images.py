"""Streamed images with captions or classes: tars, tables and folders."""

from __future__ import annotations

import pytest
import torch

from dd_lightning.tasks.data import images
from dd_lightning.tasks.streaming import CaptionStreamDataModule, ClassStreamDataModule
from dd_lightning.tasks.streaming.sources import class_names
from tests.support.streamed_data import (
    attached,
    document,
    encoded,
    numbers_in,
    one_epoch,
    pair,
    photo,
    put,
    tar_of,
    train,
    write_texts,
)

pytestmark = pytest.mark.unit
PAIRS = [pair(number) for number in range(80)]


@pytest.fixture
def stream(tmp_path):
    def make(source, kind=CaptionStreamDataModule, **settings):
        given = {"batch_size": 4, "shuffle_buffer": 16, **settings}
        return attached(kind(source, **given), tmp_path / "run")

    return make


def write_pairs(folder, layout):
    if layout == "tars":
        for n in range(2):
            put(folder / f"{n:05d}.tar", tar_of(PAIRS[40 * n : 40 * n + 40]))
            put(folder / f"{n:05d}_stats.json", "{}")
        return folder
    for key, fields in PAIRS:
        put(folder / f"images/{key}.jpg", fields["jpg"])
        if layout == "files":
            put(folder / f"images/{key}.txt", fields["txt"])
    rows = [(f"images/{key}.jpg", fields["txt"].decode()) for key, fields in PAIRS]
    if layout == "tsv":  # with a quote that nothing closes
        lines = "".join(f'{path}\t" {caption}\n' for path, caption in rows)
        put(folder / "all.tsv", "filepath\ttitle\n" + lines)
    if layout == "excel":
        lines = "".join(f'"{caption} ;\r\n.";{path}\r\n' for path, caption in rows)
        put(folder / "all.csv", ("Caption;Image\r\n" + lines).encode("utf-16"))
    return folder


def write_classes(folder, splits=("",)):
    for index, split in enumerate(splits):
        for n in range(40):
            put(
                folder / split / ("cat", "dog")[n % 2] / f"{n}.JPEG",
                PAIRS[40 * index + n][1]["jpg"],
            )
    return folder


@pytest.mark.parametrize("layout", ["tars", "tsv", "excel", "files"])
def test_every_pair_goes_to_one_slot_or_to_validation(stream, tmp_path, layout):
    source = write_pairs(tmp_path / "data", layout)
    parts = [one_epoch(stream(source, data_slot=n, num_data_slots=3), 10) for n in range(3)]
    held_out = numbers_in(stream(source).val_dataloader())
    assert sorted(sum(parts, held_out)) == list(range(80)) and 3 <= len(held_out) <= 6


def test_a_reader_decodes_only_its_own_images(stream, tmp_path, monkeypatch):
    calls, decode = [], images.decode_image
    monkeypatch.setattr(images, "decode_image", lambda data: calls.append(1) or decode(data))
    train(stream(put(tmp_path / "a.tar", tar_of(PAIRS)), data_slot=3, num_data_slots=4), 3)
    assert len(calls) == 4 * 4


def test_a_checkpoint_continues_with_the_same_images_and_augmentations(stream, tmp_path):
    source = write_pairs(tmp_path / "data", "tars")
    text = {
        "text": write_texts(tmp_path / "a.jsonl", map(document, range(99))),
        "text_batch_size": 2,
    }
    whole, first, second, third = (stream(source, **text, text_length=8) for _ in range(4))
    batches = train(whole, 25)
    assert batches[0]["text_ids"].shape == (2, 8)
    train(first, 17)
    second.load_state_dict(first.state_dict())
    third.skip_to(17)
    for data in (second, third):
        for ours, theirs in zip(train(data, 8), batches[17:], strict=True):
            assert all(torch.equal(ours[name], theirs[name]) for name in theirs)
    loader = iter(whole.train_dataloader())
    before = torch.get_rng_state()
    next(loader)
    assert torch.equal(before, torch.get_rng_state())


def test_the_captions_of_one_image_stay_on_one_side_of_the_split(stream, tmp_path):
    five = [pair(n, jpg=PAIRS[n // 5][1]["jpg"]) for n in range(200)]
    data = stream(put(tmp_path / "a.tar", tar_of(five)))
    seen, held_out = one_epoch(data, 55), numbers_in(data.val_dataloader())
    assert len(seen) + len(held_out) == 200
    assert not {n // 5 for n in seen} & {n // 5 for n in held_out}


def test_what_is_skipped_and_cut_is_counted_and_named(stream, tmp_path):
    bad = [pair(80, txt=None), pair(81, txt=b" "), pair(82, jpg=b"<html>"), pair(83, jpg=None)]
    put(
        tmp_path / "data/a.tar",
        tar_of(PAIRS[:40] + bad + [pair(84, txt="84 café".encode("latin-1"))]),
    )
    put(tmp_path / "data/b.tar", tar_of(PAIRS[40:])[: 3072 * 10 + 100])
    data = stream(tmp_path / "data", validation=put(tmp_path / "v.tar", tar_of([pair(99)])))
    read = one_epoch(data, 30)
    lines = data.account().lines()
    assert {
        "skipped: 1 (empty caption): 000000081 in a.tar",
        "skipped: 1 (tar is cut off): b.tar",
        "skipped: 1 (wrong encoding): 000000084 in a.tar",
    } <= set(lines)
    notes = data.account().notes
    assert "000000080 in a.tar" in notes["skipped"]["no caption"]["examples"]
    assert notes["skipped"]["no image"]["count"] == 2 and set(range(45)) <= set(read)
    long = sum(len(document(n).split()) > 16 for n in read if n < 80)
    assert notes["cut"]["caption of more than 16 tokens"]["count"] == long > 0


def test_classes_are_the_folders_below_train_and_val_validates(stream, tmp_path):
    source = write_classes(tmp_path / "data", ("train", "val"))
    data = stream(source, ClassStreamDataModule, batch_size=40)
    assert data.classes == class_names(source) == ("cat", "dog")
    assert [entry["files"] for entry in data.account().sources] == [40, 40]
    for batch in (train(data, 1)[0], next(iter(data.val_dataloader()))):
        assert batch["labels"].sum() == 20 and batch["pixel_values"].shape == (40, 3, 4, 4)


def test_tars_of_classes_need_their_number_or_names(stream, tmp_path):
    samples = [pair(n, txt=None, cls=b"%d" % (n % 3)) for n in range(30)]
    tar = put(tmp_path / "a.tar", tar_of(samples))
    names = put(tmp_path / "names.txt", "\ufeffant\r\nbee\r\ncat\r\n")
    data = stream(tar, ClassStreamDataModule, classes=names, batch_size=20)
    assert data.classes == ("ant", "bee", "cat")
    assert set(train(data, 1)[0]["labels"].tolist()) == {0, 1, 2}
    with pytest.raises(ValueError, match=r"of tars task.data.classes as their number"):
        class_names(tar)
    with pytest.raises(ValueError, match=r"set task.data.classes=3 or more"):
        train(stream(tar, ClassStreamDataModule, classes=2), 5)


def test_zero_shot_is_a_second_validation_loader(stream, tmp_path):
    data = stream(write_pairs(tmp_path / "data", "tars"), zero_shot=write_classes(tmp_path / "z"))
    batches = list(data.val_dataloader()[1])
    assert batches[0]["class_names"] == data.classes == ("cat", "dog")
    assert sum(int(batch["labels"].sum()) for batch in batches) == 20


def test_a_table_cannot_make_the_reader_ask_a_server_or_run_a_command(stream, tmp_path):
    put(tmp_path / "a.jpg", encoded(photo(0)))
    rows = f"pipe:touch {tmp_path}/ran,x\nmemory://a.jpg,x\n" + "a.jpg,1\n./a.jpg,2\n" * 9
    table = put(tmp_path / "a.csv", "image,caption\n" + rows)
    data = stream(table, validation=put(tmp_path / "v.tar", tar_of([pair(99)])))
    train(data, 6)
    assert data.account().notes["skipped"]["an address, no path"]["count"] == 2
    assert not (tmp_path / "ran").exists()


def test_the_account_checks_the_validation_set_before_training(tmp_path):
    tar = put(tmp_path / "a.tar", tar_of(PAIRS))
    spoilt = put(tmp_path / "v.tar", tar_of([pair(98, jpg=b"<html>"), pair(99)]))
    lines = CaptionStreamDataModule(tar, validation=spoilt).account().lines()
    assert lines[-1] == "skipped: 1 (no image): 000000098 in v.tar"
    with pytest.raises(ValueError, match=r"validation on .*v.tar has no usable sample"):
        CaptionStreamDataModule(tar, validation=put(spoilt, "<html>")).account()


@pytest.mark.slow
@pytest.mark.parametrize(("task", "blank"), [("clip", "&amp;nbsp;"), ("vlm", "<image>")])
def test_a_caption_without_tokens_is_skipped(stream, tmp_path, task, blank):
    from tests.small_models import small

    pairs = [*PAIRS[:8], pair(80, txt=blank.encode())]
    data = stream(put(tmp_path / "a.tar", tar_of(pairs)), validation=False)
    module = small(task)
    if task == "vlm":
        module.tokenizer.add_tokens([blank], special_tokens=True)  # as a LLaVA's has it
    data.trainer.lightning_module.encode_caption = module.encode_caption
    train(data, 4)
    assert "skipped: 1 (caption without tokens): 000000080 in a.tar" in data.account().lines()
