"""What shows only after days of training, or with billions of parameters."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from dd_lightning.protocol import messages as msg
from dd_lightning.protocol.delivery.downloads import KEPT_CHANGES
from dd_lightning.protocol.delivery.kept_versions import KEPT_VERSIONS
from dd_lightning.protocol.donations import WINDOW
from dd_lightning.protocol.syncer_core import SyncerCore
from tests import scripted_core
from tests.scripted_core import TOKENS, ScriptedCore

pytestmark = pytest.mark.unit


@pytest.fixture
def billions(monkeypatch):
    tensors = tuple(msg.TensorInfo(name, (6 * 10**9,)) for name in "ab")
    monkeypatch.setattr(scripted_core, "TENSORS", tensors)


def pausing_in_turns() -> ScriptedCore:
    """Each of two learners validates while the other does 30 steps, again and again."""
    core = ScriptedCore(2).started("0", "1")
    for learner, other in ["01", "10"] * 3:
        step = core.steps[other]
        paused = msg.Progress(generation=1, step=step, odometer=TOKENS * step, state="paused")
        for _ in range(30):
            core.receive(other, paused)
            core.step(learner)
    assert core.steps == {"0": 91, "1": 91} and core.core.run.clock.value > 120
    return core


def replaced(core: ScriptedCore, learner: str, session: str, **join) -> int:
    """The step at which a new process is told to begin."""
    core.core.disconnected(core.member(learner).session, core.now)
    core.join(learner, session, incarnation=session, **join)
    core.steps[learner] = join.get("step", 0)
    return core.sent(session, msg.Welcome)[0].start_step


def test_a_replacement_begins_where_the_others_are_though_they_paused_in_turns():
    core = pausing_in_turns()
    assert replaced(core, "1", "b") == 91
    core.step("1")
    assert replaced(core, "0", "c") == 92
    replaced(core, "1", "d", step=1, start_step=91)  # from its checkpoint
    core.step("1")
    assert replaced(core, "0", "e") == 93


def test_a_replacement_begins_where_the_others_have_got_during_an_outage():
    core = ScriptedCore(2).started("0", "1")
    core.core.disconnected("0", core.now)
    core.join("0", "again", number=2, generation=1, step=600)
    core.steps["0"] = 600
    core.step("0")
    assert replaced(core, "1", "b") == 601


def test_a_restarted_syncer_knows_where_replacements_begin():
    before = pausing_in_turns().core.run
    after = SyncerCore(before.config, run_id="r", epoch=2).run
    after.restore(before.state(), before.layout)
    assert after.clock.start_step([]) == 91


def test_the_last_learners_of_a_large_model_get_the_time_to_read_their_checkpoints(billions):
    core = ScriptedCore(2).started("0", "1")
    core.core.disconnected("1", core.now)
    core.advance(120, ("0",), stepping=True)
    core.core.disconnected("0", core.now)
    core.advance(core.core.run.whole_state_s + 1)
    assert core.done is None
    core.now += 24 * 3600  # timeouts.queue, as for a small model
    core.advance(1)
    assert core.done is not None


def test_a_disk_may_refuse_checkpoints_for_days():
    checkpoints = ScriptedCore(1).started("0").core.checkpoints
    pauses = []
    for _ in range(5000):
        now = checkpoints.write.retry_s
        checkpoints.not_written("It is full.", now)
        pauses.append(checkpoints.write.retry_s - now)
    assert pauses[1] == 2 * pauses[0] > 0 and pauses == sorted(pauses)
    assert pauses[100] == pauses[-1] <= 60


def test_a_donor_of_a_large_model_may_be_further_ahead(billions):
    assert ScriptedCore(1).started("0").donations.window == 8 * WINDOW


def applied(core: ScriptedCore, fragment: int) -> None:
    """Learner 0 takes over the newest version."""
    step = core.steps["0"]
    which = {"generation": 1, "fragment": fragment, "version": core.core.run.versions[fragment]}
    core.receive("0", msg.Received(**which))
    counts = {"odometer": TOKENS * step, "steps": 0, "tokens": 0, "tokens_before": 0}
    core.receive("0", msg.Applied(step=step, **which, **counts))


def kept_after_merges(core: ScriptedCore, merges: int) -> list[int]:
    """Learner 0 alone contributes and applies: the oldest version kept after each merge."""
    run, kept = core.core.run, []
    for number in range(1, 2 * merges + 1):
        core.opened(number).receive("0", core.contribution("0", number), payload="x")
        core.advance(0.5, tuple(run.members))
        applied(core, (number - 1) % 2)
        kept.append(run.fragments.kept_from[0])
    return kept[::2]


def test_changes_are_kept_for_a_learner_whose_first_fragments_are_on_their_way():
    core = ScriptedCore(2, {"timeouts": {"round": 80.0}}).started("0")
    core.join("1")
    assert kept_after_merges(core, KEPT_CHANGES + 1) == [0] * KEPT_CHANGES + [KEPT_CHANGES + 1]


def test_versions_are_kept_for_a_lost_learner_while_it_could_build_on_them():
    core = ScriptedCore(2).started("0", "1")
    core.member("1").versions = [(1, 0), (1, 0)]
    core.core.disconnected("1", core.now)
    assert kept_after_merges(core, KEPT_VERSIONS) == [0] * (KEPT_VERSIONS - 1) + [KEPT_VERSIONS]


def test_where_learners_wait_a_version_goes_once_they_have_the_next():
    core = ScriptedCore(1, wait="overlap").started("0")
    assert kept_after_merges(core, 3) == [1, 2, 3]


def test_but_not_the_one_at_which_a_contribution_to_a_later_round_begins():
    core = ScriptedCore(1, wait="overlap").started("0")
    assert kept_after_merges(core, 1) == [1]
    core.opened(3).receive("0", core.contribution("0", 3), payload="x")
    core.step("0")
    ahead = replace(core.contribution("0", 7), unasked=True, base=(1, 1))
    core.receive("0", ahead, payload="x")
    applied(core, 0)
    assert (core.core.run.versions[0], core.core.run.fragments.kept_from[0]) == ((1, 2), 1)


def test_a_last_difference_from_a_forgotten_version_is_asked_for_as_values():
    core = ScriptedCore(2, wait="overlap").started("0")
    assert kept_after_merges(core, 2) == [1, 2]
    core.join("1")  # the run is not over, so no last round opens
    step = core.steps["0"] + 1
    core.receive("0", msg.Finish(generation=1, step=step, odometer=TOKENS * step))
    core.steps["0"], pull = step, core.member("0").finals[0].pull
    assert not pull.values
    last = replace(core.contribution("0", pull.round), final=True, base=(1, 1))
    core.receive("0", replace(last, payload=replace(last.payload, kind="delta")), payload="x")
    assert core.sent("0", msg.Pull)[-1] == replace(pull, values=True)
