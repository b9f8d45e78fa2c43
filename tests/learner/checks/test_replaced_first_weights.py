"""Another seed gets a note at the first download, and a partly pretrained model a warning."""

import pytest
import torch
from torch import nn
from torch.nn.utils.parametrizations import weight_norm

from dd_lightning.learner.checks.first_weights import replacement_remark, sample_weights

pytestmark = pytest.mark.unit


def weights_of(seed):
    torch.manual_seed(seed)
    return sample_weights(nn.Sequential(nn.Linear(32, 32), weight_norm(nn.Linear(32, 30))))


def test_row_norms_that_are_alike_under_any_seed_are_not_taken_for_pretrained():
    assert replacement_remark(weights_of(1), weights_of(2)).is_note


def test_a_shared_tensor_is_recognized_after_rounding():
    own = weights_of(1)
    step = own["0.weight"].abs().max() / 7
    loaded = weights_of(2) | {"0.weight": (own["0.weight"] / step).round() * step}
    assert "If they were pretrained, they are lost" in replacement_remark(own, loaded).text
