"""Tells a sound stored file from a damaged one.

A file of `torch.save` is a ZIP archive with checksums, which `torch.load` does not check. A JSON
object, be it a file or a row of a log, gets a checksum as its last field.
"""

from __future__ import annotations

import functools
import os
import stat
import zipfile
import zlib
from pathlib import Path
from typing import Any

import msgspec

from dd_lightning.errors import SettingError
from dd_lightning.files import write_atomically

BLOCK_BYTES = 4 << 20
_FIELD = b',"crc32":"'
_SEAL_BYTES = len(_FIELD) + 10  # with eight digits, a quotation mark and the object's end


class DamagedFile(SettingError):
    """A stored file is cut short, or is not what was written."""

    def __init__(self, path: str | os.PathLike[str], fix: str = "Put back a copy of it.") -> None:
        super().__init__(f"{path} is damaged. {fix}")


# --- JSON -----------------------------------------------------------------------------------------


def sealed(text: bytes) -> bytes:
    """Return the text of a JSON object with its checksum as the last field."""
    body = text[:-1]
    return b'%s%s%08x"}' % (body, _FIELD, zlib.crc32(body)) if body != b"{" else text


def unsealed(text: bytes) -> bytes:
    """Reverse `sealed`. Text without a checksum is returned as it is.

    Raises:
        ValueError: the checksum does not match.
    """
    if not text.startswith(_FIELD, len(text) - _SEAL_BYTES):
        return text
    plain = text[:-_SEAL_BYTES] + b"}"
    if sealed(plain) != text:
        raise ValueError("its checksum does not match")
    return plain


def write_json(path: Path, value: Any, *, fsync: bool = True, private: bool = False) -> None:
    """Store a dictionary or a struct with its checksum. Raises OSError."""
    write_atomically(path, sealed(msgspec.json.encode(value)), fsync=fsync, private=private)


def read_json(path: Path, kind: Any, fix: str) -> Any:
    """Return the value of this type that a file holds.

    Args:
        fix: a sentence that says what to do if the file is damaged.

    Raises:
        DamagedFile, OSError
    """
    try:
        return msgspec.json.decode(unsealed(path.read_bytes()), type=kind)
    except (msgspec.DecodeError, ValueError) as error:
        raise DamagedFile(path, fix) from error


# --- Files of `torch.save` ------------------------------------------------------------------------


def is_sound(path: str | os.PathLike[str], *, with_tensors: bool = True) -> bool:
    """Return whether a file of `torch.save` is there, whole, and matches its checksums.

    The whole file is read, but only once in a process for as long as it is unchanged.

    Args:
        with_tensors: False checks everything but the tensors' values, which is quick.

    Raises:
        PermissionError: this user may not read the file.
    """
    try:
        found = os.stat(path)
    except FileNotFoundError:
        return False
    identity = (found.st_ino, found.st_mtime_ns, found.st_size)
    return stat.S_ISREG(found.st_mode) and _is_sound(os.path.abspath(path), with_tensors, identity)


@functools.lru_cache(maxsize=4096)
def _is_sound(path: str, with_tensors: bool, _identity: tuple[int, ...]) -> bool:
    import torch

    try:
        with zipfile.ZipFile(path) as archive:
            records = archive.infolist()
            # torch has a ZIP reader of its own, which relies on other fields than Python's does.
            listed = torch._C.PyTorchFileReader(path).get_all_records()
            if len(listed) != len(records) or not all(map(_is_plain, records)):
                return False
            if not any(record.CRC for record in records):
                return True  # saved under `torch.serialization.set_crc32_options(False)`
            for record in records:
                if with_tensors or "/data/" not in record.filename:
                    with archive.open(record) as stream:
                        while stream.read(BLOCK_BYTES):  # it compares after the last block
                            pass
    except (PermissionError, MemoryError):
        raise
    except Exception:  # a damaged header makes either reader raise almost any kind
        return False
    return True


def _is_plain(record: zipfile.ZipInfo) -> bool:
    """Return False for headers under which torch's reader fails, or leaves a tensor unfilled."""
    is_folder = record.external_attr & 0x10
    is_stored = record.compress_type == zipfile.ZIP_STORED
    return not is_folder and (not is_stored or record.compress_size == record.file_size)
