"""A file that counts as sound loads with the values that were saved."""

import pytest
import torch
import torch.utils.serialization

from dd_lightning.checksums import is_sound

pytestmark = pytest.mark.unit
BITS = (0x01, 0x10)  # the second one marks a record as a folder
SAVED = {"weight": torch.arange(1.0, 9.0), "step": 7}


def test_no_flipped_bit_or_cut_changes_what_a_sound_file_loads(tmp_path):
    torch.save(SAVED, tmp_path / "whole.pt")
    whole = (tmp_path / "whole.pt").read_bytes()
    assert is_sound(tmp_path / "whole.pt")
    damaged = [whole[:length] for length in range(0, len(whole), 7)]
    for at in range(len(whole)):
        for bit in BITS:
            damaged.append(whole[:at] + bytes([whole[at] ^ bit]) + whole[at + 1 :])
    for number, data in enumerate(damaged):
        (file := tmp_path / f"{number}.pt").write_bytes(data)
        if is_sound(file):
            for mmap in (False, True):
                loaded = torch.load(file, weights_only=True, mmap=mmap)
                assert loaded["step"] == 7 and torch.equal(loaded["weight"], SAVED["weight"])
        file.unlink()


def test_a_file_that_was_saved_without_checksums_is_sound_if_it_is_whole(tmp_path):
    file = tmp_path / "file.pt"
    with torch.utils.serialization.config.patch("save.compute_crc32", False):
        torch.save(SAVED, file)
    assert is_sound(file)
    file.write_bytes(file.read_bytes()[:-30])
    assert not is_sound(file) and not is_sound(tmp_path / "absent") and not is_sound(tmp_path)
