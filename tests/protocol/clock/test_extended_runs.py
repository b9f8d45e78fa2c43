"""A run that is resumed with a later end does not finish before that end."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from dd_lightning.protocol import messages as msg
from dd_lightning.protocol.syncer_core import SyncerCore
from tests.scripted_core import TOKENS, ScriptedCore

pytestmark = pytest.mark.unit
CONFIG = {"max_steps": 4, "timeouts": {"queue": 300}}


def resume(core, **changes):
    config = replace(core.config, **changes)
    core.core = SyncerCore(config, run_id="r", epoch=core.core.run.epoch + 1, restored=saved(core))
    core.done = None


def saved(core):
    return [one.state for one in core.actions if hasattr(one, "free_room")][-1]


def train(core, max_steps, process):
    """One process of learner 0 goes to its last step and leaves, with nothing to hand in."""
    core.join("0", incarnation=process, max_steps=max_steps, bound=msg.BY_STEPS)
    generation = core.member("0").generation
    for fragment in () if core.core.run.initialized else range(2):
        core.receive("0", msg.Initial(generation=1, fragment=fragment, payload=core.payload), "v0")
    fields, begins = {"generation": generation, "step": 0, "odometer": 0}, core.core.run.progress
    for step in range(1, max_steps - begins + 1):
        core.now += 1
        fields = {"generation": generation, "step": step, "odometer": TOKENS * step}
        core.receive("0", msg.Progress(**fields, position=begins + step, step_seconds=(1.0,)))
    core.receive("0", msg.Finish(**fields, reason="done"))
    for fragment, final in core.member("0").finals.items():
        asked = {"epoch": final.pull.epoch, "round": final.pull.round, "fragment": fragment}
        core.receive("0", msg.Nothing(generation, **asked, odometer=fields["odometer"]))
    core.advance(core.config.timeouts.flush + 1, beats=("0",))
    core.receive("0", msg.Goodbye(generation=generation, reason="finished"))


@pytest.fixture
def core():
    core = ScriptedCore(1, CONFIG, clock="run")
    train(core, 4, "first")
    assert core.done.status == "finished"
    return core


@pytest.mark.parametrize("longer", [{"max_steps": 12}, {"budget_tokens": 10**6}])
def test_without_learners_it_does_not_count_as_finished(core, longer):
    resume(core, **longer)
    core.advance(2000)
    assert core.done.status == "failed" and "no learner has come back" in core.done.reason


@pytest.mark.parametrize("is_resumed_again", [False, True])
def test_a_learner_of_the_old_length_does_not_end_it(core, is_resumed_again):
    resume(core, max_steps=12)
    train(core, 4, "stale")
    assert "the run goes on to step 12" in str(core.warnings)
    if is_resumed_again:
        resume(core, max_steps=12)
    core.advance(200)
    assert core.done is None
    train(core, 12, "fresh")
    assert (core.done.status, core.core.run.progress) == ("finished", 12)
