"""Verifies a file of `torch.save`, a ZIP archive with checksums that `torch.load` does not check."""

from __future__ import annotations

import functools
import os
import stat
import zipfile

BLOCK_BYTES = 4 << 20


def is_sound(path: str | os.PathLike[str]) -> bool:
    """Return whether the file is there, whole, and matches its checksums.

    The whole file is read, but only once in a process for as long as it is unchanged.

    Raises:
        PermissionError: this user may not read the file.
    """
    try:
        found = os.stat(path)
    except FileNotFoundError:
        return False
    identity = (found.st_ino, found.st_mtime_ns, found.st_size)
    return stat.S_ISREG(found.st_mode) and _is_sound(os.path.abspath(path), identity)


@functools.lru_cache(maxsize=4096)
def _is_sound(path: str, _identity: tuple[int, ...]) -> bool:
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
                with archive.open(record) as stream:
                    while stream.read(BLOCK_BYTES):  # the last block raises for a wrong checksum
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
