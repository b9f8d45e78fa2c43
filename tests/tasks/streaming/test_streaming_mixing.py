"""However the files are ordered, batches and validation are mixed, each row has one reader, and a
checkpoint continues exactly. Memory follows the batch."""

from __future__ import annotations

import itertools
import weakref
from collections import Counter
from types import SimpleNamespace

import pytest
import torch
from tokenizers import Tokenizer, models, normalizers, pre_tokenizers, processors, trainers

from dd_lightning.records.data_account import Account
from dd_lightning.tasks.data import encoder, images
from dd_lightning.tasks.data.texts import TextFormats
from dd_lightning.tasks.streaming import CaptionStreamDataModule as Captions
from dd_lightning.tasks.streaming import ClassStreamDataModule as Classes
from dd_lightning.tasks.streaming import TextStreamDataModule as Texts
from dd_lightning.tasks.streaming import datamodule, held_out
from dd_lightning.tasks.streaming.sources import find_sources
from dd_lightning.tasks.streaming.stream import Mixing, Position, RecordStream
from tests.support.streamed_data import (
    attached,
    document,
    numbers_in,
    put,
    swatch,
    swatches_in,
    tar_of,
    train,
    write_rows,
)

pytestmark = pytest.mark.unit
SUFFIXES = ["jsonl", "jsonl.gz", "parquet", "arrow"]


@pytest.fixture
def root(tmp_path):
    return tmp_path / "data"


@pytest.fixture
def stream(root, tmp_path):
    def make(kind=Texts, **settings):
        given = {"batch_size": 16, "shuffle_buffer": 20} | (
            {"sequence_length": 8} if kind is Texts else {}
        )
        return attached(kind(root, **given | settings), tmp_path / "run")

    return make


def write_sorted(root, suffix, counts, width=0):
    """The numbers from 0 on, so many in each file."""
    for start, end in itertools.pairwise([0, *itertools.accumulate(counts)]):
        rows = ({"text": str(n).ljust(width)} for n in range(start, end))
        write_rows(root / f"{start:04}.{suffix}", rows, 25)


def write_tars(root, files, each):
    for file in range(files):
        numbers = range(file * each, file * each + each)
        samples = ((n, {"bmp": swatch(n), "cls": b"%d" % (n // 40)}) for n in numbers)
        put(root / f"{file}.tar", tar_of(samples))


@pytest.mark.parametrize("suffix", SUFFIXES)
@pytest.mark.parametrize(("counts", "most"), [([400, 230, 310, 3], 1500), ([30, 45] * 10, 2**27)])
def test_each_row_has_one_reader_and_each_position_resumes(root, monkeypatch, suffix, counts, most):
    monkeypatch.setattr(held_out, "MAX_BYTES", most)
    write_sorted(root, suffix, counts, width=400)
    found = find_sources(root, None, TextFormats(), Account())

    def read(source, part, memory):
        mixing = Mixing(8, memory, True)
        records = RecordStream(source, part, TextFormats(), 3, 20, mixing, source.held_out)
        items = list(records.items(Position(), 1))
        names = [item.record.name for item in items]
        for at in range(7, len(items), 90):
            rest = records.items(Position(*items[at].position.plain()), 1)
            assert [item.record.name for item in rest] == names[at:]
        return [int(item.record.load().content) for item in items]

    (source,), (validation,) = found.train, found.validation
    numbers = read(validation, validation.part, 2**27)
    assert 0 < len(numbers) < 0.1 * sum(counts)
    for slot, readers in enumerate((1, 3, 2)):
        for reader in range(readers):
            part = source.share(source.share(source.part, slot, 3), reader, readers)
            numbers += read(source, part, 2**27 if slot else 30_000)
    assert sorted(numbers) == list(range(sum(counts)))


@pytest.mark.parametrize("suffix", SUFFIXES)
@pytest.mark.parametrize("files", [1, 4])
def test_a_batch_and_the_validation_set_have_every_source(stream, root, suffix, files):
    write_sorted(root, suffix, [1200 // files] * files, width=600)
    slots = 4 if files == 1 or suffix in ("jsonl", "parquet") else 1
    data = stream(num_data_slots=slots, validation_samples=8)
    for batches in (train(data, 1), data.val_dataloader()):
        assert {n // 300 for n in numbers_in(batches)} == {0, 1, 2, 3}


@pytest.mark.parametrize("suffix", SUFFIXES)
def test_every_language_is_trained_on_and_validated_on(stream, root, suffix):
    write_sorted(root, suffix, [30] * 40)
    data = stream(validation_samples=40)
    for batches in (train(data, 19), data.val_dataloader()):
        assert len({n // 30 for n in numbers_in(batches)}) == 40


@pytest.mark.parametrize("files", [1, 16])
def test_tars_that_are_sorted_by_class_are_mixed_and_resume(stream, root, files):
    write_tars(root, files, 640 // files)
    data, resumed = (stream(Classes, classes=16) for _ in range(2))
    assert all(len(set(batch["labels"].tolist())) >= 7 for batch in train(data, 9))
    resumed.load_state_dict(state := data.state_dict())
    whole = train(stream(Classes, classes=16), 12)[state["batches"] :]
    assert list(map(swatches_in, train(resumed, 3))) == list(map(swatches_in, whole))


def test_a_table_that_is_sorted_by_image_is_shuffled_whole(stream, root):
    for n in range(100):
        put(root / f"{n}.bmp", swatch(n))
    put(root / "a.csv", "image,caption\n" + "".join(f"{n // 5}.bmp,a\n" for n in range(500)))
    assert all(len(set(swatches_in(batch))) >= 12 for batch in train(stream(Captions), 4))


def test_long_documents_take_turns_and_lose_nothing(stream, root):
    lengths = {n: 207 if n % 2 else 3 + n for n in range(64)}
    write_rows(root / "a.jsonl", ({"text": f"{n} " * size} for n, size in lengths.items()))
    whole, state = train(stream(validation=False), 70), None
    assert all(len(set(numbers_in([batch]))) >= 8 for batch in whole[:40])
    assert Counter(numbers_in(whole)[: sum(lengths.values())]) == lengths
    for start in range(0, 70, 7):
        data = stream(validation=False)
        if state is not None:
            data.load_state_dict(state)
        assert numbers_in(train(data, 7)) == numbers_in(whole[start : start + 7])
        state = data.state_dict()


def test_a_bound_that_overrides_the_shuffle_buffer_says_so(stream, root, caplog):
    write_sorted(root, "jsonl", [200], width=87)
    train(stream(shuffle_bytes=1000), 2)
    assert caplog.text.count("shuffle_buffer is 20, but only 10 samples") == 1


@pytest.mark.parametrize("suffix", ["parquet", "arrow"])
@pytest.mark.parametrize(("memory", "warns"), [(30_000, True), (300_000, False)])
def test_large_row_groups_are_not_all_open_at_once(stream, root, caplog, suffix, memory, warns):
    write_sorted(root, suffix, [25] * 8, width=1000)
    files = {n // 25 for n in numbers_in(train(stream(shuffle_bytes=memory, batch_size=5), 1))}
    assert len(files) <= 2 if warns else len(files) == 8
    assert ("stored in large groups" in caplog.text) == warns


def test_one_image_at_a_time_has_its_full_size(stream, root, monkeypatch):
    decoded, decode = [], images.decode_image

    def watched(stored):
        assert not any(one() for one in decoded)
        decoded.append(weakref.ref(image := decode(stored)))
        return image

    monkeypatch.setattr(images, "decode_image", watched)
    write_tars(root, 1, 40)
    train(stream(Classes, classes=2), 1)
    assert len(decoded) == 32


@pytest.mark.parametrize("kind", ["gpt2", "llama"])
def test_a_long_text_has_the_same_ids_in_pieces(monkeypatch, kind):
    lines, tokenizer = [document(n) for n in range(200)], Tokenizer(models.BPE())
    if kind == "gpt2":
        tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel()
    else:
        tokenizer.normalizer = normalizers.Prepend(" ")
        tokenizer.post_processor = processors.TemplateProcessing("<s> $A", None, [("<s>", 0)])
    options = {"vocab_size": 150, "special_tokens": ["<s>", "</s>"], "show_progress": False}
    tokenizer.train_from_iterator(lines, trainers.BpeTrainer(**options))
    monkeypatch.setattr(encoder, "PIECE", 500)
    encode, texts = encoder.DocumentEncoder(tokenizer), ["  ".join(lines), "a", "river" * 900]
    assert [ids.tolist() for ids in encode.arrays(texts)] == encode(texts)


def test_a_gpu_gets_pinned_memory_and_the_workers_of_its_checkpoint(stream, root, monkeypatch):
    def on_gpu(spare_cpus):
        monkeypatch.setattr(datamodule, "cores_of_rank", lambda ranks: spare_cpus + 1)
        data = stream()
        data.trainer.strategy = SimpleNamespace(root_device=torch.device("cuda"))
        data.trainer.num_devices = 1
        return data

    write_sorted(root, "jsonl", [50])
    loaders = stream().train_dataloader(), on_gpu(1).train_dataloader()
    assert [(one.num_workers, one.pin_memory) for one in loaders] == [(0, False), (1, True)]
    state, moved = on_gpu(64).state_dict(), on_gpu(1)
    moved.load_state_dict(state)
    assert moved.num_workers == 2
