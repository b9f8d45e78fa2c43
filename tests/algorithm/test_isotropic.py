"""Merge rule `isotropic`."""

from __future__ import annotations

import pytest
import torch

from dd_lightning.algorithm.checks import MERGE_RULES, resolve
from dd_lightning.algorithm.merge import RadialDirectional

pytestmark = pytest.mark.unit
RULE = resolve("merge", "isotropic", MERGE_RULES)


@pytest.mark.parametrize(
    ("values", "merged"), [((3.0, -1.0), (2.0, -2.0)), ((3.0, 0.0), (3.0, 0.0)), ((0.0, 0.0),) * 2]
)
def test_singular_values_become_their_mean_and_zeros_stay(values, merged):
    rotation, _ = torch.linalg.qr(torch.randn(9, 2, generator=torch.Generator().manual_seed(0)))
    gradient = rotation * torch.tensor(values)
    found = RULE([gradient, gradient], [1.0, 2.0])
    torch.testing.assert_close(found, rotation * torch.tensor(merged))


def test_what_is_no_matrix_is_merged_by_rda():
    gradients = [torch.arange(20.0), torch.ones(20)]
    assert torch.equal(RULE(gradients, [1.0, 2.0]), RadialDirectional()(gradients, [1.0, 2.0]))
