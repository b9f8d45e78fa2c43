"""The small tasks on files as people have them: each gives the result of a clean one, or the
account names what was left out, skipped or cut."""

from __future__ import annotations

import hashlib
import json
import struct
import threading
import time
import zlib

import numpy as np
import pytest
from PIL import Image, ImageDraw

from dd_lightning.tasks.data import cache, own
from dd_lightning.tasks.data.images import decode_image
from dd_lightning.tasks.data.records import BadSample
from dd_lightning.tasks.text import TextDataModule
from dd_lightning.tasks.text.datamodule import read_sequences
from dd_lightning.tasks.vision import VisionDataModule
from dd_lightning.tasks.vision_language import VisionLanguageDataModule
from tests.support.streamed_data import (
    END,
    Model,
    document,
    encoded,
    pair,
    photo,
    put,
    tar_of,
    write_texts,
)

pytestmark = pytest.mark.unit
TEXTS = [f"{document(n)} Größe\n{document(n + 1)} café" for n in range(60)]
PAIRS = [pair(n) for n in range(40)]


@pytest.fixture
def prepared(tmp_path):
    def make(kind=TextDataModule, path="data", **settings):
        given = {
            TextDataModule: {"source": "folder", "sequence_length": 8},
            VisionDataModule: {"source": "folder", "classes": 2},
            VisionLanguageDataModule: {"source": "webdataset", "size": 8},
        }[kind]
        given |= {"path": str(tmp_path / path), "cache_dir": str(tmp_path / "cache"), **settings}
        data = kind(num_shards=2, **given)
        data.prepare_data()
        return data

    return make


def text_of(data, side, dtype="u1"):
    shards = getattr(data.manifest(), side)
    return np.concatenate([read_sequences(data.folder / one.file, 8, dtype) for one in shards])


def count(data):
    return sum(data.manifest().info["pictures"].values())


@pytest.mark.parametrize(
    "form",
    ["utf-16", "utf-16-be", "utf-32", "utf-8-sig", "latin-1", "crlf", "a.parquet", "a.jsonl"],
)
def test_text_in_any_encoding_or_format_gives_the_shards_of_clean_files(prepared, tmp_path, form):
    for n, text in enumerate(TEXTS):
        put(tmp_path / f"clean/{n}.txt", text)
        if "." not in form:
            saved = text.replace("\n", "\r\n") if form == "crlf" else text.encode(form)
            put(tmp_path / f"data/{n}.TXT", saved)
    if "." in form:
        write_texts(tmp_path / "data" / form, TEXTS)
        put(tmp_path / "data/README.md", "# Its card")
    put(tmp_path / "data/._0.txt", b"\0\5\26\7")
    put(tmp_path / "data/.ipynb_checkpoints/0.txt", "old")
    data = prepared(**({"encoding": form} if form in ("utf-16-be", "latin-1") else {}))
    assert data.manifest().train == prepared(path="clean").manifest().train
    assert data.account().notes["left_out"]["hidden"]["count"] == 2


def test_links_are_followed_once(prepared, tmp_path):
    for n, text in enumerate(TEXTS):
        put(tmp_path / ("data/a" if n % 2 else "elsewhere") / f"{n}.txt", text)
    (tmp_path / "data/b").symlink_to("../elsewhere")
    (tmp_path / "data/a/circle").symlink_to("..")
    assert prepared().account().read["documents"] == 60


def test_a_limit_of_bytes_is_filled_and_told(prepared, tmp_path):
    for n, text in enumerate([*TEXTS, "\n".join(TEXTS) * 3]):
        put(tmp_path / f"data/{n}.txt", text)
    data = prepared(max_bytes=6e3)
    assert 5997 <= sum(len(one.text) for one in data.data.documents()) <= 6000
    assert "beyond task.data.max_bytes: 0.006 of 0.03" in data.account().lines()[-1]


def test_of_one_file_the_end_is_held_out_unless_there_is_a_validation_set(prepared, tmp_path):
    put(tmp_path / "data/train.txt", "a" * 1900 + "b" * 100)
    data = prepared(path="data/train.txt")
    assert set(text_of(data, "train").flat) == {97} and set(text_of(data, "validation").flat) == {
        98
    }
    put(tmp_path / "data/valid.txt", "v" * 100)
    put(tmp_path / "data/test.txt", "t" * 100)
    data = prepared()
    assert set(text_of(data, "train").flat) == {97, 98}
    assert set(text_of(data, "validation").flat) == {ord("v")}


def test_token_files_and_a_tokenizer_of_ones_own(prepared, tmp_path):
    put(tmp_path / "data/train.bin", np.arange(50_000, 51_000, dtype="<u2").tobytes())
    put(tmp_path / "data/val.bin", np.arange(100, dtype="<u2").tobytes())
    with pytest.raises(ValueError, match=r"tokenizer=none .* task.data.vocabulary=51000 or more"):
        prepared()
    data = prepared(tokenizer="none", vocabulary=128_256)
    assert set(text_of(data, "train", "<u4").flat) == set(range(50_000, 50_993))
    write_texts(tmp_path / "text/a.jsonl", ["river house garden"] + TEXTS)
    file = str(put(tmp_path / "tokenizer.json", Model.tokenizer.to_str()))
    with pytest.raises(ValueError, match=f"set task.data.vocabulary={Model.vocab_size}"):
        prepared(path="text", tokenizer=file)
    data = prepared(path="text", tokenizer=file, vocabulary=Model.vocab_size)
    assert {END, Model.tokenizer.token_to_id("river")} <= set(text_of(data, "train", "<u2").flat)
    assert (next(iter(data.val_dataloader()))["num_bytes"] > 8).all()


def test_the_source_is_hashed_once_until_a_file_changes(prepared, tmp_path, monkeypatch):
    file, calls, digest = write_texts(tmp_path / "data/a.jsonl", TEXTS), [], hashlib.file_digest
    monkeypatch.setattr(own, "SETTLED_S", -1.0)
    data = prepared()
    monkeypatch.setattr(hashlib, "file_digest", lambda *given: calls.append(1) or digest(*given))
    data.prepare_data()
    assert prepared().folder == data.folder and not calls
    write_texts(file, TEXTS[1:])
    assert data.data.folder() != data.folder


def test_a_position_of_version_0_1_holds_in_the_same_clean_files(prepared, tmp_path):
    for n in range(60):
        put(tmp_path / f"data/{n}.txt", f"text number {n}")
    assert prepared().state_dict()["stream"]["data"] == "text-folder-178e30302a5696e1"


def test_images_look_as_in_a_viewer():
    shown, exif = photo(1), Image.Exif()
    exif[0x0112] = 6
    sideways = encoded(shown.transpose(Image.Transpose.ROTATE_90), "PNG", exif=exif)
    assert decode_image(sideways).tobytes() == shown.tobytes()
    grey = np.asarray(shown.convert("L"))
    deep = encoded(Image.fromarray(grey.astype(np.uint16) * 257), "PNG")
    assert (np.asarray(decode_image(deep))[..., 0] == grey).all()
    icon = Image.new("RGBA", (4, 4), (0, 0, 0, 0))
    ImageDraw.Draw(icon).point((0, 0), (0, 0, 0, 255))
    for form in ("PNG", "GIF"):
        pixels = np.asarray(decode_image(encoded(icon, form)))
        assert (pixels[0, 0] == 0).all() and (pixels[1:] == 255).all()


def test_an_image_whose_header_promises_too_much_is_not_decoded():
    small = encoded(photo(0), "PNG")
    header = b"IHDR" + struct.pack(">II", 50_000, 50_000) + small[24:29]
    with pytest.raises(BadSample, match="too large an image"):
        decode_image(small[:12] + header + struct.pack(">I", zlib.crc32(header)) + small[33:])


def test_val_validates_and_bad_images_are_named(prepared, tmp_path):
    for n in range(40):
        folder = tmp_path / "data" / ("train" if n < 30 else "val") / ("cat", "train")[n % 2]
        put(folder / f"{n}.{('jfif', 'gif')[n % 2]}", encoded(photo(n), ("JPEG", "GIF")[n % 2]))
    cut_off = encoded(photo(99, (200, 200)))[:1500]
    for name, content in {
        "a": b"<html>",
        "b": cut_off,
        "._c": b"",
        "d": encoded(photo(38)),
    }.items():
        put(tmp_path / f"data/train/cat/{name}.jpg", content)
    data = prepared(VisionDataModule)
    assert data.manifest().info["pictures"] == {"train": 30, "validation": 10}
    assert data.manifest().info["classes"] == ["cat", "train"]
    assert data.account().lines()[-4:] == [
        "left out: 1 (hidden): train/cat/._c.jpg",
        "skipped: 1 (no image): train/cat/a.jpg",
        "skipped: 1 (damaged image): train/cat/b.jpg",
        "skipped: 1 (also in the validation set): train/cat/d.jpg",
    ]
    assert prepared(VisionDataModule, "data/train").data.class_names() == ("cat", "train")


@pytest.mark.parametrize("in_list", [False, True])
def test_every_caption_of_an_image_is_a_pair(prepared, tmp_path, in_list):
    if in_list:
        rows = [
            {"file_name": f"{n}.jpg", "caption": [*map(document, range(n, n + 3))]}
            for n in range(40)
        ]
        put(tmp_path / "data/metadata.jsonl", "\n".join(map(json.dumps, rows)))
        for n in range(40):
            put(tmp_path / f"data/{n}.jpg", PAIRS[n][1]["jpg"])
    else:
        three = [pair(n, jpg=PAIRS[n // 3][1]["jpg"]) for n in range(120)]
        put(tmp_path / "data/a.tar", tar_of(three))
    pictures = prepared(VisionLanguageDataModule).manifest().info["pictures"]
    assert sum(pictures.values()) == 120 and pictures["validation"] % 3 == 0


@pytest.mark.parametrize("beyond", [0, 100, 700], ids=["between", "in a header", "in an image"])
def test_a_tar_that_is_cut_off_gives_what_it_has_and_is_named(prepared, tmp_path, beyond):
    whole = tar_of(PAIRS)
    put(tmp_path / "data/a.tar", whole[: whole.index(b"000000030.jpg") + beyond])
    data = prepared(VisionLanguageDataModule)
    assert count(data) == 30 and "skipped: 1 (tar is cut off): a.tar" in data.account().lines()


def test_cut_captions_are_counted_and_end_with_a_whole_letter(prepared, tmp_path):
    put(
        tmp_path / "data/a.tar",
        tar_of(pair(n, txt=chr(0x4E00 + n).encode() * 20) for n in range(40)),
    )
    data = prepared(VisionLanguageDataModule)
    assert data.account().count("cut") == 40
    ids = next(iter(data.val_dataloader()))["ids"][0].tolist()
    assert len(set(data.tokenizer().decode(ids))) == 1


def test_what_is_no_tar_or_has_no_captions_is_refused_by_name(prepared, tmp_path):
    put(tmp_path / "data/a.tar", "<html>Please log in</html>")
    with pytest.raises(ValueError, match=r"no usable sample: skipped: 1 \(no tar\): a.tar"):
        prepared(VisionLanguageDataModule)
    put(tmp_path / "data/a.tar", tar_of(pair(n, txt=None) for n in range(40)))
    with pytest.raises(ValueError, match=r"21 of 21 samples are bad.*holds \['jpg', 'json'\]"):
        prepared(VisionLanguageDataModule)


def test_a_living_build_is_waited_for_and_a_killed_ones_files_go(tmp_path):
    left, began = put(tmp_path / "set.0123abcd.partial/train-00000.tar", "half"), threading.Event()

    def slow(folder):
        began.set()
        time.sleep(0.2)
        put(folder / "manifest.json", "{}")

    builder = threading.Thread(target=cache.build_once, args=(tmp_path / "set", slow))
    builder.start()
    began.wait(10)
    cache.build_once(tmp_path / "set", pytest.fail)
    builder.join()
    assert not left.parent.exists()


@pytest.mark.parametrize(
    ("kind", "name"), [(TextDataModule, "a.txt"), (VisionDataModule, "cat/a.jpg")]
)
def test_too_much_to_prepare_is_refused_before_it_is_read(prepared, tmp_path, kind, name):
    with put(tmp_path / "data" / name, "").open("wb") as sparse:
        sparse.truncate(2 * 10**9 + 1)
    with pytest.raises(ValueError, match=r"more than 2 GB.*task=causal_lm, classifier, clip"):
        prepared(kind)


def test_the_images_of_a_table_count_toward_a_limit_that_can_be_set(
    prepared, tmp_path, monkeypatch
):
    for key, fields in PAIRS:
        put(tmp_path / f"data/{key}.jpg", fields["jpg"])
    put(tmp_path / "data/a.csv", "image,text\n" + "".join(f"{key}.jpg,a\n" for key, _ in PAIRS))
    for limit, message in (("1e4", "DD_MAX_PREPARED_BYTES in the"), ("1 GB", "a number of bytes")):
        monkeypatch.setenv("DD_MAX_PREPARED_BYTES", limit)
        with pytest.raises(ValueError, match=message):
            prepared(VisionLanguageDataModule)
    monkeypatch.setenv("DD_MAX_PREPARED_BYTES", "1e6")
    assert prepared(VisionLanguageDataModule).account().read["images"] == 40
