"""Every tensor of a model's state_dict is merged, taken from a learner, or named."""

from __future__ import annotations

import copy
import random as seeded

import pytest
import torch
from torch import nn
from torch.nn.utils import prune

from dd_lightning.commands import export
from tests.draws import each_seed
from tests.support import stateful as s
from tests.support.stateful import model_of, run

pytestmark = [
    pytest.mark.integration,
    pytest.mark.patient,
    pytest.mark.filterwarnings("ignore:Validating sparse tensor invariants"),
]


def pair(*parts, seeds=(0, 0)):
    return [model_of(parts, seed) for seed in seeds]


class OtherConstants(nn.Sequential):
    def __init__(self):
        super().__init__(*model_of([s.Large], 5))


class Untrained(nn.Sequential):
    def __init__(self):
        super().__init__(*model_of([s.Observer, s.Lazy, s.Pruned]))


def test_an_ema_that_is_written_through_data_is_averaged(tmp_path):
    models = pair(s.Ema)
    start = models[0][0].net.weight.detach().clone()
    result = run(tmp_path, models)
    got, warned = result.export()
    ema, net = got["0.ema.weight"], got["0.net.weight"]
    assert (ema - net).norm() < 0.2 * (ema - start).norm() and not warned
    assert result.fates["0.ema.weight"] == "averaged" and "0.ema.weight" in result.said


def test_an_attribute_named_module_keeps_its_name_in_the_export(tmp_path):
    models = pair(s.Norm, s.Flag)
    for model in models:
        model.module = model._modules.pop("1")
    got, warned = run(tmp_path, models, steps=12).export()
    assert got.keys() == models[0].state_dict().keys() and not warned


def test_flags_queues_and_counters_are_one_learners(tmp_path):
    models = pair(s.Flag, s.Ring, s.Norm)
    result = run(tmp_path, models)
    got, warned = result.export()
    assert got.keys() == models[0].state_dict().keys() and not warned
    assert got["0.ready"].item() is True and got["0.seen"].item() == s.STEPS
    for keys in (got["1.queue"], models[0][1].queue, models[1][1].queue):
        torch.testing.assert_close(keys.norm(dim=1), torch.ones(64))
    assert not torch.equal(models[0][1].queue, models[1][1].queue)
    assert result.fates["1.queue"] == result.fates["2.norm.num_batches_tracked"] == "own"
    assert "2.norm.running_mean" not in result.fates and result.said.count("1.queue") == 1


def test_queues_are_known_by_how_they_change(tmp_path):
    models = pair(s.Memories)
    result = run(tmp_path, models)
    got = result.export()[0]
    for state in (got, *(model.state_dict() for model in models)):
        for keys in (state["0.negatives"].T, state["0.recent"]):
            torch.testing.assert_close(keys.norm(dim=1), torch.ones(256))
    assert result.fates["0.negatives"] == result.fates["0.recent"] == "own"
    assert "0.centres" not in result.fates


def test_what_appears_or_changes_its_shape_reaches_a_new_module(tmp_path):
    models = pair(s.Observer, s.Lazy, s.Pruned)
    result = run(tmp_path, models, steps=12)
    got, warned = result.export("--module", f"{__name__}.Untrained")
    assert got.keys() == Untrained().state_dict().keys() | {"0.first"} and not warned
    assert got["0.scale"].shape == (s.WIDTH,) and got["0.least"].isfinite()
    assert (got["2.net.weight"] == 0).float().mean() == 0.5
    assert result.fates["1.lazy.weight"] == "averaged" and result.fates["0.scale"] == "own"
    first, second = (model[1].lazy.weight for model in models)
    assert (first - second).norm() < 0.2 * first.norm()  # they began at other random values


@pytest.mark.parametrize("is_permanent", [False, True])
def test_load_global_and_the_export_agree_after_pruning(tmp_path, is_permanent):
    models = pair(s.Pruned)
    models[1][0].after_step = lambda step: (  # another mask than the first learner's
        step == 2 and prune.random_unstructured(models[1][0].net, "weight", 0.5)
    )
    result = run(tmp_path, models)
    exported = result.export()[0]["0.net.weight"]
    assert (exported == 0).float().mean() == 0.5
    for learner, model in zip(result.learners, models, strict=True):
        if is_permanent:
            prune.remove(model[0].net, "weight")
        learner.load_global()
        if not is_permanent:
            prune.remove(model[0].net, "weight")
        assert torch.equal(model[0].net.weight == 0, exported == 0)
        torch.testing.assert_close(model[0].net.weight.detach(), exported, atol=0.01, rtol=0)


def test_tied_weights_are_exported_for_either_way_of_loading(tmp_path, capsys):
    from safetensors.torch import load_file, load_model

    run(tmp_path, pair(s.Tied))
    file, (first, second) = tmp_path / "model.safetensors", pair(s.Tied, seeds=(7, 8))
    command = [str(tmp_path), "--format", "safetensors", "--out", str(file)]
    export.main(command)
    assert "--tied-once" in capsys.readouterr().out
    first.load_state_dict(load_file(file))
    export.main([*command, "--tied-once"])
    load_model(second, file)
    torch.testing.assert_close(first.state_dict(), second.state_dict(), atol=0, rtol=0)


def test_replaced_and_complex_parameters_are_merged(tmp_path):
    models = pair(s.Replaced, s.Complex, s.Tied)
    result = run(tmp_path, models)
    got, _ = result.export()
    torch.testing.assert_close(got["0.codes"], torch.ones(s.WIDTH), atol=1e-3, rtol=0)
    assert got["1.modes"].dtype == torch.cfloat and got["1.modes"].imag.abs().max() > 1e-3
    assert torch.equal(got["2.again.weight"], got["2.net.weight"])
    result.learners[0].load_global()
    torch.testing.assert_close(models[0][1].modes.detach(), got["1.modes"], atol=0.05, rtol=0)


def test_small_constants_are_the_first_learners(tmp_path):
    models = pair(s.Constants, seeds=(0, 1))
    first = copy.deepcopy(models[0].state_dict())
    result = run(tmp_path, models)
    got, warned = result.export()
    for name in ("0.base.weight", "0.order", "0.graph"):
        for state in (got, models[1].state_dict()):
            assert torch.equal(state[name].to_dense(), first[name].to_dense()), name
        assert result.fates[name] == "constant"
    assert got["0.graph"].is_sparse and not warned


def test_a_large_constant_that_differs_in_one_element_is_refused_by_name(tmp_path):
    errors = []
    result = run(tmp_path, pair(s.Large, seeds=(0, 1)), errors=errors, min_learners=1)
    assert len(errors) == 1 and "(0.table)" in str(errors[0]) and "local_tensors" in str(errors[0])
    with pytest.raises(ValueError, match=r"0\.table \(the run does not store"):
        result.export()
    with pytest.raises(ValueError, match=r"0\.table \(they are frozen, and .* has other values"):
        result.export("--module", f"{__name__}.OtherConstants")


def test_local_tensors_may_differ_and_are_not_merged(tmp_path):
    models = pair(s.Large, seeds=(0, 1))
    result = run(tmp_path, models, local_tensors=r"table|bias$", fragments=1, steps=12)
    assert [model[0].table[-1, -1].item() for model in models] == [0, 1]
    assert torch.equal(models[0][0].net.weight, models[1][0].net.weight)
    assert not torch.equal(models[0][0].net.bias, models[1][0].net.bias)
    assert torch.equal(result.export()[0]["0.net.bias"], models[0][0].net.bias)


def test_a_large_frozen_copy_follows_the_weights_that_it_was_copied_from(tmp_path):
    class Reference(s.Part):
        def build(self, seed):
            self.wide = s.linear(seed, 300)
            self.reference = copy.deepcopy(self.wide).requires_grad_(False)

    models = pair(Reference, seeds=(0, 1))
    run(tmp_path, models, steps=2)
    assert torch.equal(models[1][0].reference.weight, s.linear(0, 300).weight)


def test_a_large_parameter_that_appears_later_is_refused_by_name(tmp_path):
    class Grows(s.Part):
        def after_step(self, step):
            if step == 3:
                self.adapter = nn.Parameter(torch.zeros(1 << 20))

    errors = []
    with pytest.raises(AssertionError):  # nobody finishes
        run(tmp_path, pair(Grows), errors=errors)
    assert len(errors) == 2 and "(0.adapter) appeared" in str(errors[0])


def test_float64_is_said_to_be_rounded(tmp_path):
    result = run(tmp_path, [model.double() for model in pair(s.Part)])
    assert "float64 (0.net.bias, 0.net.weight): the global weights keep them in float32" in (
        result.said
    )


@pytest.mark.parametrize("where", ["state", "list"])
def test_master_weights_move_with_a_merge(tmp_path, where):
    # The runs end on a merge: leftover steps are merged together or in turn, depending on timing.
    ends = {"fragments": 1, "steps": 16}
    plain, _ = run(tmp_path / "plain", pair(s.Part, seeds=(0, 1)), **ends).export()
    models = pair(s.Part, seeds=(0, 1))
    got, _ = run(tmp_path / where, models, lambda model: s.Master(model, where), **ends).export()
    torch.testing.assert_close(got, plain)


def test_merges_that_are_undone_end_the_training(tmp_path):
    errors = []
    with pytest.raises(AssertionError):  # nobody finishes
        run(tmp_path, pair(s.Part), lambda m: s.Master(m, "hidden"), 200, errors, sync_every=12)
    assert errors and all("every merge is undone" in str(one) for one in errors)
    assert "(Master)" in str(errors[0])


def test_a_prefix_is_stripped(tmp_path):
    result = run(tmp_path, pair(s.Part, s.Flag), steps=4)
    got, warned = result.export("--strip-prefix", "1")
    assert got.keys() == {"net.weight", "net.bias", "ready", "seen"} and "0.net.bias" in warned
    with pytest.raises(ValueError, match=r"no tensor's name begins; allowed: 0 \| 1"):
        result.export("--strip-prefix", "model")
    with pytest.raises(ValueError, match="memory://"):
        result.export("--out", "memory://m.pt")


@each_seed(quick=3, slow=6)
def test_every_tensor_of_a_random_model_is_merged_or_a_learners_or_named(tmp_path, seed):
    chance = seeded.Random(seed)
    parts = [s.Part, *chance.choices(s.PARTS, k=chance.randint(2, 6))]
    seeds = (0, 0 if s.Large in parts else chance.randint(0, 1))
    models = pair(*parts, seeds=seeds)
    result = run(tmp_path, models, fragments=chance.randint(1, 3), steps=chance.randint(9, 18))
    got, warned = result.export("--allow-partial")
    layout = next(row for row in result.tape if row["event"] == "layout")
    merged = {name for names in layout["fragments"] for name in names}
    first, second = (model.state_dict() for model in models)
    for name in first:
        if name.endswith(("_orig", "_mask")):  # the export has their product
            assert (got[name[:-5]] == 0).any() and f"{name[:-5]}_mask" in result.said
        elif name not in got:
            assert name in warned
        elif result.fates.get(name) in ("own", "constant"):
            own = [state[name].to_dense() for state in (first, second)]
            assert any(torch.equal(got[name].to_dense(), one) for one in own), name
        else:
            assert name in merged or name in result.fates or "again" in name, name
            apart = (first[name] - second[name]).norm() + 0.2 * first[name].norm() + 0.05
            assert (got[name] - first[name]).norm() <= apart, name
