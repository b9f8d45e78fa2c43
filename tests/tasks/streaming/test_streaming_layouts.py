"""Data as people have it: what they hold out is not trained on; no row is lost or read twice."""

from __future__ import annotations

import json

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from dd_lightning.records.data_account import Account
from dd_lightning.tasks.data.fetch import open_file
from dd_lightning.tasks.data.files import File, by_role, list_files
from dd_lightning.tasks.data.formats import reading
from dd_lightning.tasks.data.texts import TextFormats
from dd_lightning.tasks.streaming import (
    CaptionStreamDataModule,
    ClassStreamDataModule,
    TextStreamDataModule,
    image_feed,
    text_feed,
)
from tests.support.streamed_data import (
    attached,
    document,
    numbers_in,
    one_epoch,
    pair,
    put,
    tar_of,
    train,
    write_texts,
)

pytestmark = pytest.mark.unit
DOCUMENTS = [document(number) for number in range(90)]
PAIRS = [pair(number) for number in range(40)]


@pytest.fixture
def stream(tmp_path):
    def make(source, kind=TextStreamDataModule, **settings):
        given = {"batch_size": 4, "shuffle_buffer": 8, **settings}
        given |= {"sequence_length": 32} if kind is TextStreamDataModule else {}
        return attached(kind(source, **given), tmp_path / "run")

    return make


@pytest.fixture
def photos(tmp_path):
    for number, (_, fields) in enumerate(PAIRS):
        put(tmp_path / f"data/my photos/{number}.jpg", fields["jpg"])
    return tmp_path / "data"


def seen(data, batches=15):
    """The numbers of all documents that are trained on, and of those that validate."""
    return set(numbers_in(train(data, batches))), set(numbers_in(data.val_dataloader()))


def rows(form, numbers=range(40)):
    return "".join(form.format(n=number) for number in numbers)


@pytest.mark.parametrize(
    "names",
    [
        ("train.jsonl", "dev.jsonl", "testing.jsonl"),
        ("en_train.txt", "en_eval.txt", "en_holdout.txt"),
        ("TrainSet.jsonl", "ValSet.jsonl", "testset.jsonl"),
        ("split=train/a.parquet", "split=validation/a.parquet", "split=test/a.parquet"),
        ("c4_train/a.txt", "c4_val/a.txt", "c4_test/a.txt"),
        ("Training Data/a.txt", "Dev Data/a.txt", "Test Data/a.txt"),
        ("training_data_train.jsonl", "training_data_val.jsonl", "training_data_test.jsonl"),
        ("unit_test_train.jsonl", "unit_test_val.jsonl", "unit_test_test.jsonl"),
        ("training/train.jsonl", "training/val.jsonl", "training/test.jsonl"),
        ("training/part_1.jsonl", "training/val.jsonl", "training/test.jsonl"),
        ("training/corpus.txt", "training/val.txt", "training/test.txt"),
        ("training/train/a.txt", "training/val/b.txt", "training/test/c.txt"),
    ],
)
def test_splits_are_known_beside_what_is_named_for_training(stream, tmp_path, names):
    for index, name in enumerate(names):
        write_texts(tmp_path / "data" / name, DOCUMENTS[30 * index : 30 * index + 30])
    assert seen(stream(tmp_path / "data")) == (set(range(30)), set(range(30, 60)))


@pytest.mark.parametrize(
    "names",
    [
        ("dev/a.txt", "ops/a.txt", "eval.jsonl", "LaTest.jsonl"),
        ("bullet_train/a.jpg", "blood_test/a.jpg", "test_tube/a.jpg", "train/a.jpg"),
    ],
)
def test_other_names_with_such_words_are_trained_on(tmp_path, names):
    for name in names:
        put(tmp_path / name, "x")
    found = by_role(list_files(str(tmp_path), "train", Account()), Account())
    assert {file.name for file in found.train} == set(names)


@pytest.mark.parametrize("form", ["{}ing_set", "seg_{0}/seg_{0}"])
def test_the_folders_of_splits_are_no_classes(stream, tmp_path, form):
    for n, (_, fields) in enumerate(PAIRS):
        split, name = form.format(("train", "test")[n // 30]), ("cat", "dog")[n % 2]
        put(tmp_path / f"data/{split}/{name}/{n}.jpg", fields["jpg"])
    data = stream(tmp_path / "data", ClassStreamDataModule)
    assert data.classes == ("cat", "dog") and data.account().sources[0]["files"] == 30


def test_too_few_classes_are_explained_by_what_is_left_out(stream, tmp_path):
    for name in ("cat/0.jpg", "dog/0.heic"):
        put(tmp_path / "data" / name, "x")
    with pytest.raises(ValueError, match=r"left out: 1 \(no format of images\): dog/0.heic"):
        stream(tmp_path / "data", ClassStreamDataModule).prepare_data()


@pytest.mark.parametrize("name", ["a.parquet", "a.jsonl", "a.csv"])
def test_rows_that_a_column_holds_out_are_not_trained_on(stream, tmp_path, photos, name):
    splits = ["train", "val", "restval", "Test"] * 10
    table = [{"text": DOCUMENTS[n], "split": split} for n, split in enumerate(splits)]
    pq.write_table(pa.Table.from_pylist(table), photos / "a.parquet")
    put(photos / "a.jsonl", "\n".join(map(json.dumps, table)))
    lines = "".join(f"my photos/{n}.jpg,{n},{split}\n" for n, split in enumerate(splits))
    put(photos / "a.csv", "image,caption,split\n" + lines)
    kind = CaptionStreamDataModule if name == "a.csv" else TextStreamDataModule
    copy = put(photos / f"val-{name}", (photos / name).read_bytes())
    data = stream(photos / name, kind, validation=copy, max_skipped=0)
    assert seen(data) == (set(range(0, 40, 2)), set(range(40)))
    assert data.account().notes["skipped"]["its split is 'val'"]["count"] == 10
    assert seen(stream(copy, kind, validation=photos / name))[0] == set(range(40))


@pytest.mark.parametrize("second", ["link", "packed"])
def test_a_file_that_is_there_twice_is_read_once(stream, tmp_path, second):
    first = write_texts(tmp_path / "data/a.jsonl", DOCUMENTS)
    if second == "link":
        (tmp_path / "data/b.jsonl").symlink_to(first)
    else:
        write_texts(tmp_path / "data/a.jsonl.gz", DOCUMENTS)
    data = stream(tmp_path / "data")
    assert sorted(one_epoch(data, 15) + numbers_in(data.val_dataloader())) == list(range(90))
    assert data.account().count("left_out") == 1


@pytest.mark.parametrize("is_named", [False, True])
def test_images_that_validation_links_to_are_not_trained_on(stream, tmp_path, is_named):
    for n, (_, fields) in enumerate(PAIRS):
        image = put(tmp_path / f"data/train/{n % 2}/{n}.jpg", fields["jpg"])
        if n < 10:
            link = tmp_path / ("mine" if is_named else "data/val") / f"{n % 2}/{n}.jpg"
            link.parent.mkdir(parents=True, exist_ok=True)
            link.symlink_to(image)
    named = tmp_path / "mine" if is_named else None
    data = stream(tmp_path / "data", ClassStreamDataModule, validation=named)
    assert [source["files"] for source in data.account().sources] == [30, 10]


def test_two_spellings_of_a_url_are_one_file():
    plain, quoted = (File(f"http://host/{name}", "a", 1) for name in ("a é", "a%20%C3%A9"))
    assert plain.identity == quoted.identity


def test_a_mixture_must_not_train_on_what_a_component_holds_out(stream, tmp_path):
    write_texts(tmp_path / "data/books/a.jsonl", DOCUMENTS[:60])
    mixture = {str(tmp_path / "data"): 1, str(tmp_path / "data/books"): 2}
    with pytest.raises(ValueError, match=r"a.jsonl both in .* or give task.data.validation"):
        stream(mixture).prepare_data()
    data = stream(mixture, validation=write_texts(tmp_path / "mine.jsonl", DOCUMENTS[60:]))
    assert seen(data) == (set(range(60)), set(range(60, 90)))


@pytest.mark.parametrize("counted", [20, 100])
@pytest.mark.parametrize("name", ["a.csv", "a.tar"])
def test_captions_of_one_image_stay_together_however_far_apart(
    stream, photos, monkeypatch, name, counted
):
    monkeypatch.setattr(reading, "COUNTED_IMAGES", counted)
    put(photos / "a.csv", "image,caption\n" + rows("my photos/{n}.jpg,{n}\n") * 2)
    put(photos / "a.tar", tar_of(PAIRS * 2))
    slots = [
        stream(photos / name, CaptionStreamDataModule, data_slot=n, num_data_slots=2)
        for n in range(2)
    ]
    (first, held_out), (second, _) = map(seen, slots)
    assert sorted([*first, *second, *held_out]) == list(range(40))


TABLES = {
    "empty rows.csv": "Image;Caption\r\n" + rows("my photos/{n}.jpg;{n}\r\n;\r\n"),
    "told separator.csv": "\ufeffsep=;\r\nimage;text\r\n" + rows("my photos/{n}.jpg;{n} , a\r\n"),
    "backslashes.csv": "image,caption\n" + rows("my photos\\{n}.jpg,{n}\n"),
    "bars.csv": "image| caption\n" + rows("my photos/{n}.jpg| {n} , a\n"),
    "open quote.csv": 'image,text\nmy photos/0.jpg,"0\n'
    + rows("my photos/{n}.jpg,{n}\n", range(1, 40)),
    "open quotes.csv": "image,caption\n" + rows('my photos/{n}.jpg,"{n} , a\n'),
    "captions.txt": "image,caption\n" + rows("my photos/{n}.jpg,{n}\n"),
    "metadata.jsonl": rows('{{"file_name": "my photos/{n}.jpg", "text": "{n} \\ud83d"}}\n\n'),
}


@pytest.mark.parametrize("name", TABLES)
def test_every_row_of_a_table_is_read_however_it_was_saved(stream, photos, name):
    table = put(photos / name, TABLES[name])
    data = stream(table if name.endswith(".txt") else photos, CaptionStreamDataModule)
    assert sorted(one_epoch(data, 12) + numbers_in(data.val_dataloader())) == list(range(40))
    assert not data.account().count("skipped")


def test_any_number_of_blank_rows_is_allowed(stream, tmp_path):
    texts = [text for one in DOCUMENTS for text in ("", one)]
    trained, held_out = seen(stream(write_texts(tmp_path / "a.parquet", texts)))
    assert trained | held_out == set(range(90))


@pytest.mark.parametrize("name", ["a.txt", "a.parquet"])
def test_a_pointer_of_git_lfs_is_no_data(stream, tmp_path, name):
    pointer = f"version https://git-lfs.github.com/spec/v1\noid sha256:{'0' * 64}\nsize 12345\n"
    with pytest.raises(ValueError, match="git lfs pull"):
        stream(put(tmp_path / name, pointer)).prepare_data()


def test_a_glob_may_lie_in_a_folder_with_brackets(tmp_path):
    for name in ("a.txt", "b.md"):
        put(tmp_path / "data [v2]" / name, "x")
    found = list_files(f"{tmp_path}/data [v2]/*.txt", "train", Account())
    assert [file.name for file in found] == ["a.txt"]


def test_only_a_pipe_that_the_user_has_typed_is_run(stream, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    put(tmp_path / "pipe:touch ran.tar", tar_of(PAIRS))
    for source in (".", "*.tar"):
        assert len(one_epoch(stream(source, CaptionStreamDataModule), 12)) == 37
    with pytest.raises(FileNotFoundError), open_file("pipe:touch ran") as output:
        output.read()
    (typed,) = list_files("pipe:touch typed.bin", "train", Account())
    with TextFormats()(typed):  # looks for typed.idx
        pass
    assert {path.name for path in tmp_path.glob("*.*")} == {"pipe:touch ran.tar", "typed.bin"}


@pytest.mark.parametrize("seed", range(3))
def test_an_estimated_place_is_off_by_no_more_than_the_files_differ(
    stream, tmp_path, monkeypatch, seed
):
    monkeypatch.setattr(text_feed, "EXACT_TOKENS", 320)
    for file in range(8):  # every other one takes twice the bytes for as many tokens
        texts = [f"{100 * file + n} a a a a a a".ljust(40 + 52 * (file % 2)) for n in range(100)]
        put(tmp_path / f"data/{file}.jsonl", "".join(f'{{"text":"{one}"}}\n' for one in texts))
    whole, back = (stream(tmp_path / "data", seed=seed) for _ in range(2))
    order, due = one_epoch(whole, 50), 20 * 4 * 32 // 8
    back.skip_to(20)
    landed = order.index(numbers_in(train(back, 1))[0])
    assert due / 2 - 8 <= landed <= due * 2 + 8


def test_a_long_skip_in_pipes_lands_within_one_of_them(stream, tmp_path, monkeypatch):
    monkeypatch.setattr(image_feed.ImageFeed, "exact_samples", 4)
    for n in range(8):
        put(tmp_path / f"{n}.tar", tar_of(pair(20 * n + at) for at in range(20)))
    settings = {"validation": put(tmp_path / "v.tar", tar_of([pair(999)])), "shuffle_buffer": 2}
    whole, back = (
        stream(f"pipe:cat {tmp_path}/{{0..7}}.tar", CaptionStreamDataModule, **settings)
        for _ in range(2)
    )
    back.skip_to(25)
    assert abs(one_epoch(whole, 41).index(numbers_in(train(back, 1))[0]) - 100) <= 20


def test_rows_are_data_though_their_file_is_named_like_a_licence(stream, tmp_path):
    for name in ("news.jsonl", "licensed_books.jsonl", "LICENSE.txt"):
        write_texts(tmp_path / "data" / name, DOCUMENTS)
    files = stream(tmp_path / "data").sources.train[0].files
    assert {file.name for file in files} == {"news.jsonl", "licensed_books.jsonl"}


@pytest.mark.parametrize("dtype", ["int32", "int64"])
def test_wide_token_ids_are_not_read_as_ids_with_zeros_between(stream, tmp_path, dtype):
    file = put(tmp_path / "train.bin", np.arange(1, 999, dtype=dtype).tobytes())
    assert train(stream(file), 1)[0]["input_ids"][0].tolist() == list(range(1, 33))
    assert train(stream(file, token_dtype="uint16"), 1)[0]["input_ids"][0, 1] == 0


@pytest.mark.parametrize(
    ("cells", "expected"),
    [({"title": "1", "caption": "2"}, {2}), ({"caption": ["1", "2"]}, {1, 2})],
)
def test_the_captions_of_a_row(stream, photos, cells, expected):
    lines = (json.dumps({"file_name": f"my photos/{n}.jpg", **cells}) for n in range(40))
    put(photos / "metadata.jsonl", "\n".join(lines))
    assert set(numbers_in(train(stream(photos, CaptionStreamDataModule), 12))) == expected


def test_validation_data_that_is_sorted_by_class_is_drawn_from_all_classes(stream, tmp_path):
    for name in ("train.tar", "val.tar"):
        put(tmp_path / "data" / name, tar_of(pair(n, cls=b"%d" % (n // 30)) for n in range(90)))
    data = stream(tmp_path / "data", ClassStreamDataModule, classes=3, validation_samples=24)
    labels = [label for batch in data.val_dataloader() for label in batch["labels"].tolist()]
    assert len(labels) == 24 and set(labels) == {0, 1, 2}


@pytest.mark.parametrize("dtype", ["uint16", "int32", "int64"])
def test_padding_at_the_start_does_not_hide_the_width_of_ids(stream, tmp_path, dtype):
    ids = np.pad(np.arange(1, 201, dtype=dtype), (3000, 0))
    for name in ("train.bin", "val.bin"):
        put(tmp_path / "data" / name, ids.tobytes())
    batches = stream(tmp_path / "data").val_dataloader()
    assert np.concatenate([one["input_ids"] for one in batches]).ravel().tolist() == ids.tolist()


@pytest.mark.parametrize("captions", ["table", "beside"])
def test_a_stray_table_is_left_out_where_the_captions_are_elsewhere(stream, photos, captions):
    put(photos / "stats.csv", "file,width\n0.jpg,12\n")
    with pytest.raises(ValueError, match="caption_column"):
        stream(photos, CaptionStreamDataModule).prepare_data()
    if captions == "table":
        put(photos / "pairs.csv", "filepath\ttitle\n" + rows("my photos/{n}.jpg\t{n}\n"))
    else:
        for n in range(40):
            put(photos / f"my photos/{n}.txt", str(n))
    data = stream(photos, CaptionStreamDataModule)
    assert set.union(*seen(data)) == set(range(40))
    assert "stats.csv" in "".join(data.account().lines_of("left_out"))
