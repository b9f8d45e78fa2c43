"""Texts, captions and pictures are read as their files hold them, or are bad samples."""

from __future__ import annotations

import csv
import io
import json

import numpy as np
import pytest
from PIL import Image, ImageOps, PngImagePlugin

from dd_lightning.errors import SettingError
from dd_lightning.records.data_account import Account
from dd_lightning.tasks.data.encodings import check_encoding
from dd_lightning.tasks.data.files import File
from dd_lightning.tasks.data.images import ImageFormats, decode_image
from dd_lightning.tasks.data.records import Inspector, read_all
from dd_lightning.tasks.data.texts import TextFormats
from tests.support.streamed_data import pair, put, tar_of

pytestmark = pytest.mark.unit
TEXTS = {"shift_jis": "東京は首都です。表示", "cp1251": "Это текст", "utf-16-le": "plain words"}
WRITTEN = {
    "a.txt": lambda text: text,
    "a.jsonl": lambda text: json.dumps({"text": text}, ensure_ascii=False) + "\n",
    "a.json": lambda text: json.dumps([{"text": text}], ensure_ascii=False),
    "a.csv": lambda text: f"id,text\r\n1,{text}\r\n",
}


def read(path, formats):
    files = [File(str(path), path.name, path.stat().st_size)]
    inspector = Inspector("data", 1, Account(), max_skipped=0)
    return [sample for _, _, sample in read_all(files, formats, inspector)]


def saved(image, form, **options):
    image.save(data := io.BytesIO(), form, **options)
    return data.getvalue()


@pytest.mark.parametrize("name", WRITTEN)
@pytest.mark.parametrize("encoding", TEXTS)
def test_text_is_in_the_encoding_of_its_mark_or_of_the_setting(name, encoding, tmp_path):
    content, named = WRITTEN[name](TEXTS[encoding]), TextFormats(encoding=check_encoding(encoding))
    for actual in (encoding, "utf-8-sig", "utf-16", "utf-32"):
        (text,) = read(put(tmp_path / name, content.encode(actual)), named)
        assert text.content == TEXTS[encoding]
    with pytest.raises(SettingError, match=r"task\.data\.encoding"):
        read(put(tmp_path / name, content.encode(encoding)), TextFormats())


@pytest.mark.parametrize("name", WRITTEN)
def test_bytes_that_the_named_encoding_lacks_make_a_bad_sample(name, tmp_path):
    content = WRITTEN[name]("a\x81b").encode("latin-1")
    with pytest.raises(SettingError, match=r"task\.data\.encoding"):
        read(put(tmp_path / name, content), TextFormats(encoding="cp1252"))


@pytest.mark.parametrize("name", ["utf-9", "rot13", None])
def test_an_unknown_encoding_is_refused(name):
    with pytest.raises(SettingError, match="allowed"):
        check_encoding(name)


@pytest.mark.parametrize("encoding", ["utf-8", "cp1252"])
def test_a_txt_is_one_caption(encoding, tmp_path):
    tar = put(tmp_path / "a.tar", tar_of([pair(1, txt="A café.\r\nBy me.\n".encode(encoding))]))
    (example,) = read(tar, ImageFormats(encoding=encoding))
    assert example.captions == ("A café. By me.",)


@pytest.mark.parametrize("delimiter", [",", "\t"])
@pytest.mark.parametrize("columns", [("id", "text"), ("text", "id")])
def test_a_quoted_line_break_stays_in_its_cell(delimiter, columns, tmp_path):
    texts = ["one\nand two", "plain", 'a "quote"\n\nand more', "last"]
    writer = csv.DictWriter(table := io.StringIO(), columns, delimiter=delimiter)
    writer.writeheader()
    writer.writerows({"id": number, "text": text} for number, text in enumerate(texts))
    found = read(put(tmp_path / "a.csv", table.getvalue().encode()), TextFormats())
    assert [text.content for text in found] == texts


def test_stray_quotes_do_not_join_the_rows_of_a_tsv(tmp_path):
    texts = ['"Hello', "between", 'a screen of 5"']
    table = "id\ttext\n" + "".join(f"1\t{text}\n" for text in texts)
    assert [text.content for text in read(put(tmp_path / "a.tsv", table), TextFormats())] == texts


def test_a_mask_is_not_taken_for_a_missing_picture(tmp_path):
    key, fields = pair(1)
    renamed = {"txt": fields["txt"], "image.jpg": fields["jpg"]}
    assert read(put(tmp_path / "a.tar", tar_of([(key, renamed)])), ImageFormats())
    masked = {"txt": fields["txt"], "seg.png": fields["jpg"]}
    with pytest.raises(SettingError, match="no image"):
        read(put(tmp_path / "a.tar", tar_of([(key, masked)])), ImageFormats())


@pytest.mark.parametrize("orientation", range(1, 9))
def test_a_picture_is_turned_as_pillow_turns_it(orientation):
    picture = Image.fromarray(np.random.default_rng(0).integers(0, 256, (6, 4, 3), "u1"))
    exif = Image.Exif()
    exif[0x112] = orientation
    chunk = PngImagePlugin.PngInfo()
    chunk.add_text("Raw profile type exif", f"\nexif\n{0:8}\n{exif.tobytes().hex()}\n")
    files = [saved(picture, form, exif=exif) for form in ("JPEG", "PNG", "TIFF", "WEBP")]
    for content in (*files, saved(picture, "PNG", pnginfo=chunk)):
        expected = ImageOps.exif_transpose(Image.open(io.BytesIO(content)))
        assert np.array_equal(decode_image(content), expected)


def test_a_tiff_of_32_bits_keeps_values_up_to_255():
    values = np.arange(200, dtype=np.int32).reshape(10, 20)
    decoded = decode_image(saved(Image.fromarray(values), "TIFF"))
    assert np.array_equal(np.asarray(decoded)[..., 0], values)
