"""What copies beside training need no device for; the rest is in tests/gpu."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
import torch
from torch import nn

from dd_lightning.learner.counting import StepCounter, TokenCounter
from dd_lightning.learner.transfers import Packed, Packing, accelerator_of, in_pieces

pytestmark = pytest.mark.unit


def test_packed_tensors_keep_their_dtype_and_leave_no_gap_where_they_have_one():
    tensors = {
        "a": torch.rand(3).half(),
        "b": torch.rand(2, 2),
        "c": torch.rand(()),
        "d": torch.rand(0),
    }
    packing = Packing.of(tensors)
    views = Packed(packing, torch.zeros(packing.num_bytes, dtype=torch.uint8))
    for name, tensor in tensors.items():
        views[name].copy_(tensor)
    assert packing.num_bytes == 8 + 16 + 4  # a float32 begins at a multiple of four
    assert all(torch.equal(views[name], tensor) for name, tensor in tensors.items())
    assert all(views[name].dtype == tensor.dtype for name, tensor in tensors.items())


def test_pieces_keep_the_order_and_a_tensor_that_is_too_large_is_one_alone():
    sizes = {"a": 0, "b": 3, "c": 2, "d": 9, "e": 1, "f": 4, "g": 1}
    assert in_pieces(sizes, 5) == [["a", "b", "c"], ["d"], ["e", "f"], ["g"]]


def test_a_mac_is_told_to_train_on_its_cpu():
    with pytest.raises(ValueError, match='accelerator="cpu"'):
        accelerator_of(torch.device("mps"))


def test_the_gradient_scaler_of_a_device_is_not_asked_for_its_scale():
    optimizer = torch.optim.SGD([nn.Parameter(torch.zeros(1, device="meta"))], fused=True)
    scaler = SimpleNamespace(is_enabled=lambda: True, get_scale=pytest.fail)
    counter = StepCounter(TokenCounter(nn.Module(), len), [optimizer], scaler, automatic=True)
    assert not counter.has_stepped()
