"""Large tensors are cut by rows: whole to learners and to readers of Θ, in parts to the syncer."""

from __future__ import annotations

import pytest
import torch
from torch import nn

from dd_lightning.algorithm.fragments import join_rows
from dd_lightning.learner.values import ModelValues
from dd_lightning.protocol.config import AlgorithmConfig, SyncerConfig
from dd_lightning.protocol.layout import build_layout, restored_layout
from dd_lightning.protocol.messages import TensorInfo
from dd_lightning.protocol.syncer_core import SyncerCore
from dd_lightning.theta import load_theta, parameters_sha256
from tests.syncer_jobs import config_of, contribution, job, module_with

pytestmark = pytest.mark.unit
P4 = AlgorithmConfig(fragments=4)


class Model(nn.Module):
    def __init__(self, seed=0, frozen=False):
        super().__init__()
        torch.manual_seed(seed)
        self.embed = nn.Embedding(20_000, 8)
        self.body = nn.Linear(8, 8)
        self.head = nn.Linear(8, 20_000, bias=False)
        self.head.requires_grad_(not frozen)


def placed(module):
    values = ModelValues(module)
    layout = build_layout(values.infos, P4)
    values.place(layout.fragments, layout.frozen)
    return values, layout


def test_fragments_are_of_nearly_equal_size_and_rules_are_those_of_the_whole_tensor():
    _, layout = placed(Model())
    mean = sum(layout.elements()) / 4
    assert max(layout.elements()) < 1.01 * mean
    parts = [name for names in layout.fragments for name in names if "[" in name]
    assert len(parts) == 8 == len(layout.averaged)
    assert set(parts) == layout.averaged  # embedding and head


@pytest.mark.parametrize("stack", [(8,), (4,), (5,), (32,), (1, 8), (2, 7)])
def test_few_stacked_experts_make_equal_fragments_too(stack):
    infos = [TensorInfo("up", (*stack, 4096, 28672)), TensorInfo("down", (*stack, 14336, 4096))]
    infos.append(TensorInfo("embed", (32000, 4096), "embedding"))
    layout = build_layout(infos, AlgorithmConfig(fragments=24))
    assert len(layout.elements()) == 24 and max(layout.elements()) < 1.25 * min(layout.elements())
    assert layout.difference(infos) is None


def test_parts_of_rows_are_read_written_and_joined_however_the_tensor_lies_in_memory():
    old, new = (nn.ParameterDict({"w": torch.randn(512, 256, 3).permute(2, 1, 0)}) for _ in "ab")
    (values, layout), (theirs, _) = placed(old), placed(new)
    assert "w[2:3,0:64]" in layout.shapes and not old["w"].is_contiguous()
    parts = {}
    for p in range(4):
        parts |= theirs.read(p)
        values.write(p, parts)
    assert {name: part.shape for name, part in parts.items()} == layout.shapes
    joined = join_rows(parts, layout.shapes)
    assert torch.equal(old["w"], new["w"]) and torch.equal(joined["w"], new["w"])
    assert parameters_sha256(parts) == parameters_sha256(joined)
    assert restored_layout(layout.tensors, P4) == layout


def test_other_models_are_told_apart_by_whole_tensors():
    values, layout = placed(Model())
    assert layout.difference(values.infos) is None
    other = [TensorInfo("embed.weight", (20_001, 8), "embedding"), *values.infos[1:]]
    assert layout.difference(other) == (
        "its embed.weight is embedding [20001, 8], the run's is embedding [20000, 8]"
    )


def test_small_models_keep_their_layout():
    infos = ModelValues(nn.Sequential(nn.Embedding(256, 64), nn.Linear(64, 256))).infos
    layout = build_layout(infos, AlgorithmConfig(fragments=24))
    assert layout == build_layout(infos, AlgorithmConfig(fragments=24), cuts=False)


def test_a_learner_reads_and_writes_parts_in_place():
    module, new = Model(0), Model(1)
    values, layout = placed(module)
    theirs, _ = placed(new)
    places = [p.data_ptr() for p in module.parameters()]
    for p in range(4):
        read = theirs.read(p)
        assert read.keys() == set(layout.fragments[p])
        values.write(p, read)
    assert [p.data_ptr() for p in module.parameters()] == places
    for own, its in zip(module.parameters(), new.parameters(), strict=True):
        assert torch.equal(own, its)


def test_a_large_frozen_parameter_travels_in_parts_once_it_is_trained():
    module = Model(frozen=True)
    values, layout = placed(module)
    assert len(layout.frozen) == 4 and all("head.weight[" in name for name in layout.frozen)
    assert not any(set(layout.frozen) & set(values.read(p)) for p in range(4))
    module.head.requires_grad_(True)
    assert all(set(layout.frozen) & set(values.read(p)) for p in range(4))


def merged(cuts):
    """Θ after one merge of all fragments by the average."""
    config = config_of(fragments=4, merge="average")
    learners = [dict(Model(seed).named_parameters()) for seed in (1, 2)]
    infos = ModelValues(Model()).infos
    layout = build_layout(infos, config.algorithm, cuts=cuts)
    rows = {
        t.name: (t.name.partition("[")[0], t.name.partition("[")[2].rstrip("]").split(":"))
        for t in layout.tensors
    }

    def values(module, names):
        return {
            name: module[rows[name][0]].detach()[slice(*map(int, rows[name][1]))]
            if "[" in name
            else module[name].detach()
            for name in names
        }

    names = [tensor.name for tensor in layout.tensors]
    theta = values(dict(Model().named_parameters()), names)
    module = module_with(layout, theta, config)
    optimizer = module.configure_optimizers()
    for p, names in enumerate(layout.fragments):
        held = [contribution(str(i), p, values(one, names)) for i, one in enumerate(learners)]
        module.merger.merge(job(p, (1, 1), *held), optimizer)
    return dict(module.theta.named_parameters())


def test_averages_and_digest_are_the_same_as_of_whole_tensors():
    assert parameters_sha256(merged(cuts=True)) == parameters_sha256(merged(cuts=False))


def restored(cuts):
    """Of a run whose checkpoint has its large tensors in parts, or was written before there were
    any."""
    config = SyncerConfig.load({"algorithm": {"fragments": 4}, "learners": 1})
    core = SyncerCore(config, run_id="r", epoch=1)
    core.run.set_layout(build_layout(ModelValues(Model()).infos, config.algorithm, cuts=cuts))
    again = SyncerCore(config, run_id="r", epoch=2, restored=core.run.state())
    return core.run.layout, again.run.layout


def test_checkpoints_go_on_as_they_were_cut():
    for cuts in (True, False):
        before, after = restored(cuts)
        assert before == after
        assert any("[" in tensor.name for tensor in after.tensors) == cuts


def test_a_name_that_parts_have_is_refused():
    with pytest.raises(ValueError, match="name of rows of a tensor; rename"):
        build_layout([TensorInfo("w[0:3]", (3,))], P4)


def test_theta_in_parts_is_not_taken_for_a_module():
    with pytest.raises(ValueError, match=r"hold embed.weight\[0:5000\], which the module"):
        load_theta(Model(), {"embed.weight[0:5000]": torch.zeros(5000, 8)})
