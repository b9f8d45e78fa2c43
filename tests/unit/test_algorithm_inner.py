"""Muon for matrices and AdamW for the rest, as one optimizer."""

from __future__ import annotations

import copy

import pytest
import torch
from torch import nn

from dd_lightning import muon
from dd_lightning.tasks.optimizer import OptimizerConfig, optimizer_of

pytestmark = pytest.mark.unit


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.embedding = nn.Embedding(7, 6)
        self.block = nn.Sequential(nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 6), nn.LayerNorm(6))
        self.head = nn.Linear(6, 7, bias=False)

    def forward(self, tokens):
        return self.head(self.block(self.embedding(tokens)))


@pytest.fixture
def model():
    torch.manual_seed(0)
    return Model()


def train(model, optimizers, steps, seed=1):
    generator = torch.Generator().manual_seed(seed)
    for _ in range(steps):
        tokens = torch.randint(7, (16,), generator=generator)
        loss = nn.functional.cross_entropy(model(tokens), (tokens + 1) % 7)
        model.zero_grad()
        loss.backward()
        for optimizer in optimizers:
            optimizer.step()
    return loss.item()


def assert_equal(one, other):
    for name, value in one.state_dict().items():
        assert torch.equal(value, other.state_dict()[name]), name


def test_it_is_both_optimizers_but_for_torchs_rounding_to_16_bits(model):
    begun, apart = copy.deepcopy(model), copy.deepcopy(model)
    matrices = [apart.block[0].weight, apart.block[2].weight]
    rest = [apart.embedding.weight, apart.head.weight]
    others = [p for p in apart.parameters() if p.ndim == 1]
    by_hand = [
        torch.optim.Muon(matrices, lr=0.02, weight_decay=0.1, adjust_lr_fn="match_rms_adamw"),
        torch.optim.AdamW(rest, lr=8e-3, betas=(0.9, 0.95), weight_decay=0.1),
        torch.optim.AdamW(others, lr=8e-3, betas=(0.9, 0.95), weight_decay=0.0),
    ]
    first = train(model, [], 1)
    train(model, optimizers := [muon(model)], 1)
    train(apart, by_hand, 1)
    for before, mine, theirs in zip(*(m.parameters() for m in (begun, model, apart)), strict=True):
        moves = [(one - before).detach().flatten() for one in (mine, theirs)]
        assert torch.cosine_similarity(*moves, dim=0) > 0.97
        assert moves[0].norm() == pytest.approx(moves[1].norm().item(), rel=0.1)
    assert train(model, optimizers, 50) < 0.5 * first


def test_a_checkpoint_continues_it(model):
    optimizer = muon(model)
    train(model, [optimizer], 3)
    other = copy.deepcopy(model)
    restored = muon(other)
    restored.load_state_dict(copy.deepcopy(optimizer.state_dict()))
    train(model, [optimizer], 3, seed=2)
    train(other, [restored], 3, seed=2)
    assert_equal(model, other)


@pytest.mark.parametrize("setting", [{"muon_momentum": 0.5}, {"muon_nesterov": False}])
def test_a_task_sets_the_momentum_and_a_checkpoint_keeps_it(model, setting):
    def made(module, **given):
        config = OptimizerConfig(kind="muon", schedule="constant", **given)
        return optimizer_of(module, config)["optimizer"]

    usual, resumed = copy.deepcopy(model), copy.deepcopy(model)
    optimizer, restored = made(model, **setting), made(resumed)
    restored.load_state_dict(copy.deepcopy(optimizer.state_dict()))
    for module, its in ((model, optimizer), (resumed, restored), (usual, made(usual))):
        train(module, [its], 3)
    assert_equal(model, resumed)
    assert not torch.equal(model.block[0].weight, usual.block[0].weight)


def test_a_momentum_that_never_moves_is_refused(model):
    with pytest.raises(ValueError, match="momentum is 1; allowed"):
        muon(model, momentum=1)


def test_what_is_unfrozen_later_is_trained_by_adamw(model):
    model.head.weight.requires_grad_(False)
    optimizer = muon(model)
    model.head.weight.requires_grad_(True)
    optimizer.add_param_group({"params": [model.head.weight], "lr": 1e-3})
    before = model.head.weight.detach().clone()
    train(model, [optimizer], 1)
    assert not torch.equal(model.head.weight, before)
    assert "exp_avg" in optimizer.state[model.head.weight]


def test_a_model_without_matrices_is_refused():
    with pytest.raises(ValueError, match="Muon found no matrix to train"):
        muon(nn.LayerNorm(4))
