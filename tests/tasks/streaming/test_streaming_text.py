"""Streamed text: every document goes to exactly one reader, in every format; a learner goes on
where it was; nothing is dropped without a word."""

from __future__ import annotations

import gzip
import json
import logging
import re
from collections import Counter

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import torch
import zstandard

from dd_lightning.records.data_account import read_account
from dd_lightning.tasks.data import texts
from dd_lightning.tasks.data.files import File
from dd_lightning.tasks.data.records import Part
from dd_lightning.tasks.streaming import TextStreamDataModule, text_feed
from tests.support.streamed_data import (
    END,
    FIRST_NUMBER,
    Model,
    attached,
    document,
    numbers_in,
    one_epoch,
    put,
    train,
    write_texts,
)

pytestmark = pytest.mark.unit
NAMES = ["a.parquet", "a.jsonl", "a.json.gz", "a.jsonl.zst", "a.txt", "a.txt.gz"]
DOCUMENTS = [document(number) for number in range(600)]


@pytest.fixture(autouse=True)
def small_chunks(monkeypatch):
    monkeypatch.setattr(texts, "CHUNK_BYTES", 3000)
    monkeypatch.setattr(text_feed, "ENCODED_BYTES", 5000)


@pytest.fixture
def stream(tmp_path):
    def make(source, rank=0, ranks=1, **settings):
        given = {"sequence_length": 32, "batch_size": 4, "shuffle_buffer": 50, **settings}
        data = TextStreamDataModule(source, **given)
        data._formats = texts.TextFormats(data.formats.field, data.formats.token_dtype, 300)
        return attached(data, tmp_path / "run", rank, ranks)

    return make


def same(ours, theirs):
    pairs = zip(ours, theirs, strict=True)
    return all(torch.equal(one["input_ids"], other["input_ids"]) for one, other in pairs)


@pytest.mark.parametrize("name", NAMES)
def test_slots_ranks_and_validation_divide_one_file_without_gap_or_overlap(stream, tmp_path, name):
    file = write_texts(tmp_path / name, DOCUMENTS)
    readers = [(0, 0, 1), (1, 0, 2), (1, 1, 2), (2, 0, 1)]  # learners differ in their ranks
    parts = [
        one_epoch(stream(file, rank, ranks, data_slot=slot, num_data_slots=3), 40)
        for slot, rank, ranks in readers
    ]
    held_out = numbers_in(stream(file).val_dataloader())
    assert sorted(sum(parts, held_out)) == list(range(600))
    assert 15 <= len(held_out) <= 45 and all(150 < len(parts[slot]) < 230 for slot in (0, 3))


def test_documents_are_packed_whole_with_an_end_mark_after_each(stream, tmp_path):
    batches = train(stream(write_texts(tmp_path / "a.jsonl", DOCUMENTS)), 20)
    assert {(one["input_ids"].shape, one["input_ids"].dtype) for one in batches} == {
        ((4, 32), torch.int64)
    }
    ids = torch.cat([one["input_ids"].flatten() for one in batches]).tolist()
    whole = [Model.tokenizer.encode(document(n)).ids + [END] for n in numbers_in(batches)]
    assert ids == [token for one in whole for token in one][: len(ids)]


def test_epochs_and_seeds_differ_in_order_only(stream, tmp_path):
    file = write_texts(tmp_path / "a.jsonl", DOCUMENTS[:100])
    first, other = one_epoch(stream(file), 30), one_epoch(stream(file, seed=1), 30)
    second = numbers_in(train(stream(file), 30))[len(first) : 2 * len(first)]
    assert sorted(first) == sorted(second) == sorted(other)
    assert len({tuple(order) for order in (first, second, other, sorted(first))}) == 4


@pytest.mark.parametrize("name", NAMES)
def test_a_checkpoint_continues_exactly_also_after_an_epoch(stream, tmp_path, name):
    files = [
        write_texts(tmp_path / name, DOCUMENTS[:200]),
        write_texts(tmp_path / "b.jsonl", DOCUMENTS[200:260]),
    ]
    whole, state = train(stream(files), 45), None
    for start in range(0, 45, 9):
        data = stream(files)
        if state is not None:
            data.load_state_dict(state)
        assert same(train(data, 9), whole[start : start + 9])
        torch.save(data.state_dict(), tmp_path / "state")
        state = torch.load(tmp_path / "state", weights_only=True)


def test_loader_processes_have_parts_of_their_own_and_resume_in_their_turn(stream, tmp_path):
    file = write_texts(tmp_path / "a.parquet", DOCUMENTS)
    whole, first, second = (stream(file, num_workers=2) for _ in range(3))
    batches = train(whole, 12)
    assert max(Counter(numbers_in(batches)).values()) == 1
    train(first, 5)
    second.load_state_dict(first.state_dict())
    assert same(train(second, 7), batches[5:])


@pytest.mark.parametrize(("size", "batches"), [(2, 14), (3, 10), (16, 2)])
def test_another_batch_size_goes_on_with_the_next_sample(stream, tmp_path, size, batches):
    file = write_texts(tmp_path / "a.jsonl", DOCUMENTS)
    before, data = stream(file), stream(file, batch_size=size)
    whole = torch.cat([one["input_ids"] for one in train(stream(file), 12)])
    train(before, 7)
    data.load_state_dict(before.state_dict())
    data.skip_to(batches)
    assert torch.equal(train(data, 1)[0]["input_ids"], whole[28 : 28 + size])
    assert data.batches_consumed == batches + 1


def test_a_short_skip_is_exact_from_the_start_and_from_a_checkpoint(stream, tmp_path):
    mixture = {
        str(write_texts(tmp_path / "a.jsonl", DOCUMENTS[:300])): 0.7,
        str(write_texts(tmp_path / "b.parquet", DOCUMENTS[300:])): 0.3,
    }
    whole, before = train(stream(mixture), 30), stream(mixture)
    train(before, 7)
    for state in (None, before.state_dict()):
        data = stream(mixture)
        data.skip_to(23)
        if state is not None:
            data.load_state_dict(state)
        assert same(train(data, 7), whole[23:]) and data.batches_consumed == 30


@pytest.mark.parametrize("name", ["a.parquet", "a.jsonl"])
def test_a_long_skip_lands_near_its_place_without_reading_the_way(
    stream, tmp_path, monkeypatch, name
):
    monkeypatch.setattr(text_feed, "EXACT_TOKENS", 4000)
    file = write_texts(tmp_path / name, map(document, range(3000)))
    order = numbers_in(train(stream(file), 260))
    due = len(numbers_in(train(stream(file), 200)))
    data, loaded, attempt = stream(file), [], text_feed.attempt
    monkeypatch.setattr(text_feed, "attempt", lambda load: loaded.append(1) or attempt(load))
    data.skip_to(200)
    landed = np.median([order.index(number) for number in numbers_in(train(data, 2))])
    assert abs(landed - due) < 0.06 * due + 50 and len(loaded) < due / 4


def test_a_position_in_other_data_or_of_other_readers_is_told(stream, tmp_path, caplog):
    file = write_texts(tmp_path / "a.jsonl", DOCUMENTS)
    before = stream(file, num_data_slots=2)
    train(before, 5)
    for changed, batches, told in (
        ({"data_slot": 1}, 1, "is not used: .*data_slot 0 there, 1 here"),
        ({"seed": 3}, 6, "of other readers .seed 0 there, 3 here"),
    ):
        data = stream(file, num_data_slots=2, **changed)
        data.load_state_dict(before.state_dict())
        train(data, 1)
        assert data.batches_consumed == batches
        assert re.search(told, caplog.text)


def test_a_mixture_keeps_its_weights_in_tokens(stream, tmp_path):
    files = [write_texts(tmp_path / f"{n}.jsonl", [f"{n} " * 7 * (n + 1)] * 50) for n in range(2)]
    data = stream([{"path": files[0], "weight": 3}, {"path": files[1], "weight": 1}])
    for batch in train(data, 10):
        assert sorted(batch["input_ids"].max(dim=1).values - FIRST_NUMBER) == [0, 0, 0, 1]
    assert "(1 file, 2.2 kB, 75.0% of the mixture)" in data.account().lines()[0]


@pytest.mark.parametrize(
    "names",
    [
        ("train/a.txt", "val/a.txt", "test/a.txt"),
        ("train.txt", "valid.txt", "test.txt"),
        ("wiki.train.raw.txt", "wiki.valid.raw.txt", "wiki.test.raw.txt"),
        ("c4-train.00000-of-01024.json.gz", "c4-validation.00000.json.gz", "x/test-0.parquet"),
    ],
)
def test_a_users_validation_and_test_sets_are_never_trained_on(stream, tmp_path, names):
    for index, name in enumerate(names):
        write_texts(tmp_path / "data" / name, DOCUMENTS[50 * index : 50 * index + 50])
    for source in (tmp_path / "data", f"{tmp_path}/data/**/*.*"):
        data = stream(source)
        assert sorted(one_epoch(data, 15)) == list(range(50))
        assert sorted(numbers_in(data.val_dataloader())) == list(range(50, 100))
        assert f"left out: 1 (a test set): {names[2]}" in data.account().lines()


def test_named_validation_files_leave_the_training_data_and_are_padded(stream, tmp_path):
    for n in range(3):
        write_texts(tmp_path / "data" / f"{n:02d}.jsonl", DOCUMENTS[20 * n : 20 * n + 20])
    data = stream(f"{tmp_path}/data/{{00..02}}.jsonl", validation=f"{tmp_path}/data/01.jsonl")
    assert sorted(one_epoch(data, 15)) == [*range(20), *range(40, 60)]
    labels = torch.cat([batch["labels"] for batch in data.val_dataloader()])
    assert (labels != -100).sum() == sum(len(text.split()) + 1 for text in DOCUMENTS[20:40])


def test_bad_samples_and_files_are_counted_named_and_written(stream, tmp_path, caplog):
    lines = [json.dumps({"text": text}) for text in DOCUMENTS[:100]]
    bad = ["{broken", '{"body": "x"}', '{"text": null}', '{"text": 3}', ""]
    put(tmp_path / "data/a.jsonl", "\n".join(lines + bad))
    more = write_texts(tmp_path / "b.jsonl", DOCUMENTS[100:200]).read_bytes()
    put(tmp_path / "data/b.json.gz", gzip.compress(more)[:-20])
    put(tmp_path / "data/c.parquet", "<html>")
    for name in ("README.md", ".a.jsonl.swp", "notes.pdf", "dataset_info.json"):
        put(tmp_path / "data" / name, '{\n "text": 1\n}')
    data = stream([tmp_path / "data/c.parquet", tmp_path / "data"], validation=tmp_path / "b.jsonl")
    with caplog.at_level(logging.WARNING):
        train(data, 70)  # three epochs: each is counted once
    data.teardown("fit")
    found = read_account(tmp_path / "run").to_dict()
    assert {reason: entry["count"] for reason, entry in found["skipped"].items()} == {
        "no JSON": 1, "no key 'text'": 1, "empty": 1, "no string": 1, "damaged or cut off": 1,
        "damaged parquet file": 1,
    }  # fmt: skip
    assert sum(entry["count"] for entry in found["left_out"].values()) == 4
    assert found["read"]["tokens"] == 70 * 4 * 32 and 3 < found["epochs"] < 4
    assert "skipped c.parquet: damaged parquet file" in caplog.text


@pytest.mark.parametrize(
    ("name", "content", "settings", "message"),
    [
        ("a.jsonl", '{"body": "x"}\n' * 99, {}, r"21 of 21 samples.*text_field; its keys: \['body"),
        ("a.jsonl", '{"text": "x"}\n{\n' * 9, {"max_skipped": 0}, "allowed is a share of 0 "),
        ("a.jsonl", "\n", {}, "has no usable sample"),
        ("a.jsonl.zst", zstandard.compress(b'{"text": "x"}\n' * 9)[:-4], {}, "cut off"),
        ("a.pdf", "x", {}, "has no text: it holds a.pdf; allowed are .txt"),
        ("a.jsonl", '{"text": "x"}\n' * 3, {"num_data_slots": 50}, "too few samples|no usable"),
        ("a.bin", b"\xff\xff" * 900, {}, "ids from 65535 to 65535, but the model's vocabulary"),
    ],
)
def test_data_that_cannot_be_trained_on_is_refused(
    stream, tmp_path, name, content, settings, message
):
    data = stream(put(tmp_path / name, content), **settings)
    with pytest.raises(ValueError, match=message):
        data.prepare_data()
        train(data, 3)


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"source": ""}, "task.data.train is ''; allowed: a file"),
        ({"source": "/no/such"}, "names '/no/such', where there is no file"),
        ({"source": {"a": 0}}, "gives a the weight 0"),
        ({"batch_size": 1.5}, "batch_size is 1.5, allowed are integers >= 1"),
        ({"max_skipped": 10}, "a share from 0 to 1"),
        ({"text_field": "body"}, "has the columns text, url: name the one"),
    ],
)
def test_wrong_settings_are_named(stream, tmp_path, settings, message):
    with pytest.raises(ValueError, match=message):
        given = {"source": write_texts(tmp_path / "a.parquet", DOCUMENTS[:9]), **settings}
        stream(**given).prepare_data()


@pytest.mark.parametrize("kind", ["raw", "llm.c", "npy", "megatron"])
def test_token_files_are_read_by_their_headers(stream, tmp_path, kind):
    ids, file = np.arange(FIRST_NUMBER, FIRST_NUMBER + 2500), tmp_path / "data/train.bin"
    header = np.array([20240520, 1, len(ids)] + [0] * 253, "<i4").tobytes() * (kind == "llm.c")
    put(file, header + ids.astype("<i4" if kind == "megatron" else "<u2").tobytes())
    put(tmp_path / "data/input.txt", "what they were made of")
    if kind == "megatron":
        put(file.with_suffix(".idx"), b"MMIDIDX\0\0" + (1).to_bytes(8, "little") + b"\4")
    if kind == "npy":
        file.unlink()
        np.save(file.with_suffix(".npy"), ids)
    data = stream(tmp_path / "data")
    held_out = numbers_in(data.val_dataloader())
    assert sorted(one_epoch(data, 25) + held_out) == list(range(2500))
    assert abs(len(held_out) - 125) <= 7  # each chunk rounds up


@pytest.mark.parametrize(
    "kind", [pa.string(), pa.large_string(), pa.dictionary(pa.int32(), pa.string())]
)
def test_empty_cells_of_any_column_of_strings_are_skipped(stream, tmp_path, kind):
    pq.write_table(
        pa.table({"text": pa.array([None, "", *DOCUMENTS[:40]], kind)}), tmp_path / "a.parquet"
    )
    data = stream(tmp_path / "a.parquet", validation=write_texts(tmp_path / "v.txt", ["a"]))
    assert sorted(one_epoch(data, 9)) == list(range(40))
    assert data.account().lines()[-1].startswith("skipped: 2 (empty): a.parquet row")


def test_a_text_without_line_ends_is_divided_between_its_characters(tmp_path):
    file = put(tmp_path / "a.txt", text := "".join(chr(0x4E00 + n % 999) for n in range(30_000)))
    with texts.TextFormats()(File(str(file), "a.txt", 90_000)) as chunks:
        parts = [(chunk, Part().share(n, 7)) for chunk in range(chunks.count) for n in range(7)]
        assert "".join(one.load().content for part in parts for one in chunks.read(*part)) == text


def test_changes_of_the_mixture_and_the_shape_repeat_nothing(stream, tmp_path):
    web, books = (
        str(write_texts(tmp_path / name / "a.jsonl", map(str, range(first, first + 400))).parent)
        for name, first in (("web", 100), ("books", 500))  # Their files' names and sizes are equal.
    )
    phases = [({web: 7, books: 1}, 8, 4), ({web: 1, books: 1}, 8, 4), (books, 6, 4)]
    phases += [({web: 3, books: 1}, 6, 8), ({web: 1, books: 3}, 8, 4)]
    state, numbers = None, []
    for mixture, length, size in phases:
        data = stream(mixture, sequence_length=length, batch_size=size)
        if state is not None:
            data.load_state_dict(state)
        numbers.append(numbers_in(train(data, 4)))
        state = data.state_dict()
    assert [sum(n < 500 for n in own) / len(own) for own in numbers] == [7 / 8, 0.5, 0, 0.75, 0.25]
    assert len({n for own in numbers for n in own}) == sum(map(len, numbers))
