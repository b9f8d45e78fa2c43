"""`load_mapped` gives what `torch.load` gives with `weights_only`, and refuses the same."""

import pickle
from collections import OrderedDict
from fractions import Fraction

import pytest
import torch

from dd_lightning.stored.torch_files import load_mapped

pytestmark = pytest.mark.unit


def contents():
    flat = torch.arange(24.0)
    weights = OrderedDict(whole=flat, part=flat[6:18].view(3, 4).T, scalar=flat[5])
    others = [torch.empty(0, 3), torch.tensor([7], dtype=torch.uint8)]
    return {"weights": weights, "others": others, "plain": {1: (2.5, None, True)}}


@pytest.mark.parametrize("more", [[], [torch.arange(3)], [torch.nn.Parameter(torch.ones(2))]])
def test_a_file_is_loaded_as_torch_loads_it(tmp_path, more):
    torch.save(contents() | {"more": more}, path := tmp_path / "file")
    found = load_mapped(path)
    expected = torch.load(path, weights_only=True)
    torch.testing.assert_close(found, expected, rtol=0, atol=0, check_stride=True)
    assert list(map(type, found["more"])) == list(map(type, more))
    assert load_mapped(path, with_tensors=False)["plain"] == expected["plain"]

    found["weights"]["whole"].zero_()
    assert not found["weights"]["part"].any()
    assert load_mapped(path)["weights"]["part"].all()  # the file has not changed


def test_a_plain_file_does_not_need_torchs_reader(tmp_path, monkeypatch):
    torch.save(contents() | {"module": torch.nn.Linear(2, 2).state_dict()}, tmp_path / "file")
    monkeypatch.setattr(torch, "load", pytest.fail)
    assert load_mapped(tmp_path / "file")["module"]["weight"].shape == (2, 2)


def test_no_other_object_is_made(tmp_path):
    torch.save(contents() | {"object": Fraction(1, 3)}, tmp_path / "file")
    with pytest.raises(pickle.UnpicklingError, match="Fraction"):
        load_mapped(tmp_path / "file")
