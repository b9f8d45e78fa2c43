"""Preset `auto`: settings that follow the number of steps, which the first learner may tell."""

from __future__ import annotations

import itertools

import pytest

from dd_lightning.algorithm.checks import DEFAULT_AVERAGE_PATTERN
from dd_lightning.experiment.settings.tree import check_settings
from dd_lightning.protocol.config import SyncerConfig
from dd_lightning.protocol.layout import build_layout
from dd_lightning.protocol.messages import Join, TensorInfo, Welcome
from dd_lightning.protocol.syncer_core import SyncerCore
from dd_lightning.stored.settings import migrate_settings
from tests.scripted_core import ScriptedCore
from tests.unit.test_launch_settings import resolved

pytestmark = pytest.mark.unit
AUTO = {"preset": "auto"}


def chosen(steps, learners=4, **outer):
    given = {"max_steps": steps, "learners": learners, "algorithm": AUTO | {"outer": outer}}
    return SyncerConfig.load(given).for_steps(steps).algorithm


def under_rda(steps, learners=4, **outer):
    algorithm = AUTO | {"merge": "rda", "outer": outer}
    config = SyncerConfig.load({"learners": learners, "algorithm": algorithm})
    return config.for_steps(steps).algorithm


def gain(algorithm):
    return algorithm.outer["lr"] / (1 - algorithm.outer["momentum"])


@pytest.mark.parametrize(
    ("steps", "size", "lr", "momentum"),
    [
        (None, 12, 0.602, 0.529),
        (500, 12, 0.663, 0.448),
        (2000, 24, 0.545, 0.598),
        (7500, 24, 0.337, 0.793),
        (1_000_000, 24, 0.182, 0.899),
    ],
)
def test_auto_follows_the_number_of_steps(steps, size, lr, momentum):
    algorithm = chosen(steps)
    assert (algorithm.fragments, algorithm.sync_every) == (size, size)
    assert algorithm.outer == {"lr": 1.0, "momentum": "auto"}
    assert under_rda(steps).outer == {"lr": lr, "momentum": momentum}


@pytest.mark.parametrize("learners", [1, 2, 8, 10_000, None])
def test_the_outer_step_of_rda_has_no_cliff_and_a_bounded_gain(learners):
    found = [under_rda(int(720 * 1.1**power), learners) for power in range(80)]
    for shorter, longer in itertools.pairwise(found):
        assert 0 <= longer.outer["momentum"] - shorter.outer["momentum"] < 0.03
        assert gain(longer) == pytest.approx(gain(shorter), rel=0.04)
    assert all(0.99 < gain(one) < (1.01 if learners == 1 else 2.7) for one in found)


def test_one_of_lr_and_momentum_follows_the_other():
    assert chosen(7500, momentum=0).outer == {"lr": 1.0, "momentum": 0}
    assert chosen(7500, momentum=0.9).outer == {"lr": 0.2, "momentum": 0.9}  # a gain of √4
    assert under_rda(7500, momentum=0.9).outer == {"lr": 0.181, "momentum": 0.9}
    assert gain(under_rda(7500, lr=0.7)) == pytest.approx(gain(under_rda(7500)), rel=0.01)
    assert under_rda(7500, lr=0.1).outer["momentum"] == under_rda(7500).outer["momentum"]


@pytest.mark.parametrize("given", [{}, {"max_steps": 500}])
def test_a_run_of_an_earlier_release_keeps_what_auto_meant(given):
    outer = {"lr": 0.7, "momentum": 0.448}
    before = SyncerConfig.load({"algorithm": AUTO | {"outer": outer}, "max_steps": 500}).to_dict()
    del before["format"]
    before = migrate_settings(before)
    resumed = SyncerConfig.load({"algorithm": AUTO, **given}).as_before(before).algorithm
    assert (resumed.merge, resumed.apply, resumed.outer) == ("adaptive", "mix", outer)


@pytest.mark.parametrize(
    ("given", "weights"), [({}, "tokens"), ({"weights": "proportional"}, "proportional")]
)
def test_a_resumed_run_keeps_its_weights_unless_others_are_named(given, weights):
    before = SyncerConfig.load({"algorithm": AUTO | {"weights": "tokens"}, "max_steps": 500})
    resumed = SyncerConfig.load({"algorithm": AUTO | given}).as_before(before.to_dict())
    assert resumed.algorithm.weights == weights


def test_paper_keeps_its_values():
    config = SyncerConfig.load({"max_steps": 7500, "algorithm": {"preset": "paper"}})
    assert config.algorithm.outer == {"lr": 0.7, "momentum": 0.9}


def test_auto_keeps_what_is_given_and_decides_the_rest_later():
    given = AUTO | {"sync_every": 5, "outer": {"lr": 0.5}}
    before = SyncerConfig.load({"algorithm": given})
    assert before.undecided == ("fragments", "halves_interval", "outer.momentum")
    config = SyncerConfig.load(before.to_dict()).for_steps(2000)  # 400 merges of each fragment
    assert config.algorithm.sync_every == 5 and config.algorithm.fragments == 24
    assert config.algorithm.outer == {"lr": 0.5, "momentum": "auto"} and not config.undecided
    assert config.for_steps(10) == config
    assert before.as_before(config.to_dict()) == config
    assert "for 2000 steps, or about 400 merges" in config.chosen(2000)


def test_the_first_learner_says_how_many_steps_there_are():
    core = ScriptedCore(2, preset="auto", fragments="auto", sync_every="auto")
    assert core.config.undecided
    core.join("0", max_steps=5000)
    (welcome,) = core.sent("0", Welcome)
    said = SyncerConfig.load(welcome.config)
    assert said.algorithm.sync_every == 24 and said.algorithm.outer["momentum"] == "auto"
    core.join("1", max_steps=10)
    (welcome,) = core.sent("1", Welcome)
    assert SyncerConfig.load(welcome.config) == said  # the run's, whatever comes later
    (row,) = core.events("note")
    assert "for 5000 steps, or about 208 merges" in row["text"]


def test_a_resumed_run_keeps_what_was_chosen():
    core = ScriptedCore(1, preset="auto", fragments="auto", sync_every="auto")
    core.join("0", max_steps=5000)
    core.started("0")
    again = SyncerCore(core.config, run_id="r", epoch=2, restored=core.core.state())
    assert core.config.undecided and again.config.algorithm == core.core.config.algorithm


def test_what_learners_that_go_on_keep_to_cannot_change():
    before = SyncerConfig.load({"algorithm": {"codec": "int4", "quorum": 1}}).to_dict()
    other = SyncerConfig.load({"algorithm": {"codec": "int4", "quorum": 2}})
    assert other.as_before(before).algorithm.quorum == 2
    with pytest.raises(ValueError, match=r"codec is 'none'; allowed: 'int4', as the run began"):
        SyncerConfig.load({"algorithm": {"codec": "none"}}).as_before(before)


def test_a_run_that_found_heads_by_name_keeps_its_layout():
    by_name = SyncerConfig.load({"algorithm": {"average_tensors": DEFAULT_AVERAGE_PATTERN}})
    stored = [TensorInfo("attention.output.weight", (4, 4)), TensorInfo("fc.weight", (4, 4))]
    today = [stored[0], TensorInfo("fc.weight", (4, 4), "head")]
    layout = build_layout(stored, by_name.algorithm)
    resumed = SyncerConfig().as_before(by_name.to_dict()).algorithm
    assert build_layout(today, resumed).fingerprint == layout.fingerprint
    assert layout.difference(today) is None
    assert build_layout(today, SyncerConfig().algorithm).averaged == {"fc.weight"}


def first_join(parameters, **more):
    tensors = (TensorInfo("weight", (parameters,)), TensorInfo("base", (10**11,), "frozen"))
    return Join(learner="0", incarnation="a", number=0, tensors=tensors, **more)


def test_auto_follows_the_trained_parameters_and_the_gpu():
    config = SyncerConfig.load({"max_steps": 7200, "learners": 4, "algorithm": AUTO})
    large = config.for_join(first_join(8 * 10**9, gpu_memory_gb=24))
    assert large.algorithm.fragments == large.algorithm.sync_every == 48
    by_hand = {"max_steps": 7200, "learners": 4, "algorithm": AUTO | {"sync_every": 48}}
    assert large.algorithm.outer == SyncerConfig.load(by_hand).algorithm.outer
    assert config.for_join(first_join(10**8, gpu_memory_gb=24)).algorithm == config.algorithm
    # a learner with a larger GPU comes first to a syncer that has lost its state
    again = first_join(8 * 10**9, gpu_memory_gb=80, config=large.to_dict())
    assert config.for_join(again) == config.as_before(large.to_dict()) == large


@pytest.mark.parametrize(("given", "said"), [(24, 80), (None, 0), (None, float("nan"))])
def test_the_setting_comes_before_what_a_learner_says_of_its_gpu(given, said):
    config = SyncerConfig.load({"algorithm": AUTO, "gpu_memory_gb": given})
    decided = config.for_join(first_join(8 * 10**9, gpu_memory_gb=said))
    assert decided.algorithm.fragments == (48 if given else 24)


def test_a_launch_leaves_the_choice_open_for_a_large_task():
    settings = check_settings(resolved("trainer.max_steps=500"))
    assert settings.for_model(10**8) is settings and settings.values["algorithm"]["fragments"] == 12
    large = settings.for_model(8 * 10**9)
    assert (
        large.values["algorithm"]["fragments"] == large.values["algorithm"]["sync_every"] == "auto"
    )
    stored = SyncerConfig.load(large.syncer.to_dict())
    assert stored.for_join(first_join(8 * 10**9, gpu_memory_gb=40)).algorithm.fragments == 36
