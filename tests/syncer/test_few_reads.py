"""A checkpoint of many tensors takes seconds to load, so no question about it loads it again."""

from unittest import mock

import pytest
import torch

from dd_lightning.checksums import DamagedFile
from dd_lightning.stored.several_syncers import load_whole
from dd_lightning.syncer.history import describe, part_names, read_core
from dd_lightning.theta import read_whole
from tests.saved_states import checkpoint_of

pytestmark = pytest.mark.unit
WEIGHTS = {"w": torch.arange(1000.0)}


@pytest.fixture
def file(tmp_path):
    torch.save(checkpoint_of(WEIGHTS), tmp_path / "step-1-1.ckpt")
    return tmp_path / "step-1-1.ckpt"


def test_the_core_is_loaded_once_and_anew_from_a_changed_file(file):
    with mock.patch("torch.load", wraps=torch.load) as load:
        part_names(file)
        read_core(file)["config"].clear()
        describe(file)
        assert read_core(file)["config"] and load.call_count == 1
    torch.save(checkpoint_of(progress=7), file)
    assert read_core(file)["progress"] == describe(file).step == 7


def test_the_weights_come_from_the_file_as_it_was_loaded(file):
    with mock.patch("torch.load", wraps=torch.load) as load:
        torch.testing.assert_close(read_whole(load_whole(file)).values, WEIGHTS)
    assert load.call_count == 1


def test_damaged_weights_are_still_found(file):
    stored = WEIGHTS["w"].numpy().tobytes()
    file.write_bytes(file.read_bytes().replace(stored, stored[::-1]))
    whole = load_whole(file)
    with pytest.raises(DamagedFile):
        read_whole(whole)
