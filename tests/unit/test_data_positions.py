"""The syncer remembers how far the data of each slot was drawn, and tells who comes back."""

from __future__ import annotations

import pytest

from dd_lightning.protocol import messages as msg
from dd_lightning.protocol.accounts import DataPositions
from dd_lightning.protocol.learner_core import JoinState
from dd_lightning.protocol.learner_link import LearnerLink, ProgressReport
from dd_lightning.protocol.syncer_core import SyncerCore
from tests.scripted_core import TENSORS, ScriptedCore

pytestmark = pytest.mark.unit


def join(position: int = 0, **change) -> msg.Join:
    values = {"learner": "0", "incarnation": "a", "number": 1, "skips": True, **change}
    return msg.Join(**values, data_position=position)


def report(core: ScriptedCore, position: int, generation: int = 1, session: str = "0") -> None:
    core.steps["0"] = core.steps.get("0", 0) + 1
    core.receive(
        session,
        msg.Progress(
            generation=generation, step=core.steps["0"], odometer=0, data_position=position
        ),
    )


@pytest.fixture
def core() -> ScriptedCore:
    """Learner 0 has drawn 40 batches, as far as was heard, and is gone."""
    core = ScriptedCore(2, quorum=1).started("0", "1")
    for position in (30, 40, 35):  # the last one is late: nothing goes backward
        report(core, position)
    core.core.disconnected("0", core.now)
    core.carry_out()
    return core


@pytest.mark.parametrize(
    ("own", "skips", "told", "begins"),
    [(0, True, 40, 40), (32, True, 40, 40), (50, True, 50, 50), (32, False, 40, 32)],
)
def test_a_process_without_its_state_begins_where_its_slot_was_heard_of(
    core, own, skips, told, begins
) -> None:
    core.join("0", session="new", incarnation="b", data_position=own, skips=skips)
    (welcome,) = core.sent("new", msg.Welcome)
    assert (welcome.data_position, welcome.data_slot) == (told, 0)
    report(core, 41, generation=2, session="new")  # and with it out of `joining`
    assert core.events("join")[-1]["data_position"] == begins
    assert core.core.run.positions.state() == [[0, max(told, 41)]]


def test_a_process_that_lived_on_keeps_its_own(core) -> None:
    core.join(
        "0", session="new", number=2, continues=True, generation=1, versions=((1, 0), (1, 0)),
        step=3, data_position=43, skips=True,
    )  # fmt: skip
    (welcome,) = core.sent("new", msg.Welcome)
    assert welcome.data_position == core.events("join")[-1]["data_position"] == 43


def test_positions_come_back_with_a_checkpoint_of_the_syncer(core) -> None:
    state = core.core.state()
    assert state["positions"] == [[0, 40]]
    again = SyncerCore(core.config, run_id="r", epoch=2, restored=state)
    again.receive("x", join(7, learner="0", tensors=TENSORS), 0.0)
    (welcome,) = [
        a.message for a in again.take() if isinstance(getattr(a, "message", 0), msg.Welcome)
    ]
    assert welcome.data_position == 40


def test_data_belongs_to_the_slot_whoever_has_it() -> None:
    positions = DataPositions([[3, 12]])
    assert positions.admit(3, join(learner="other"), goes_on=False, rewinds=False) == (12, 12)
    assert positions.admit(2, join(learner="other"), goes_on=False, rewinds=False) == (0, 0)
    positions.heard(3, 11)
    assert positions.state() == [[3, 12]]


def test_what_a_restored_cut_has_undone_is_drawn_again() -> None:
    positions = DataPositions([[0, 12]])
    part = join(9, cut="c1", continues=True)
    assert positions.admit(0, part, goes_on=False, rewinds=False) == (
        12,
        12,
    )  # the run was not restored from it
    assert positions.admit(0, part, goes_on=True, rewinds=True) == (9, 9)
    assert positions.admit(0, join(0), goes_on=False, rewinds=False) == (9, 9)


def test_reports_and_joins_say_how_much_was_drawn() -> None:
    held = JoinState(3, 30, ((1, 0),), ((3, 30),), data_position=17)
    assert ProgressReport().message(held, "", 0.0).data_position == 17
    for state, position in ((held, 17), (JoinState(0, 0, (), ()), 5)):
        link = LearnerLink(join(5), now=0.0)
        link.report(state, 0.0)
        link.connected(1.0)
        assert link.take()[0].message.data_position == position


@pytest.mark.parametrize(("size", "told"), [(8, 40), (4, 80), (800, 1), (3, 107), (0, 40)])
def test_another_batch_size_goes_on_after_the_same_samples(size, told) -> None:
    positions = DataPositions([[0, 30]])  # of a release that counted batches
    assert positions.admit(0, join(batch_size=8), goes_on=False, rewinds=False) == (30, 30)
    positions.heard(0, 40)
    positions = DataPositions(positions.state())
    assert positions.admit(0, join(batch_size=size), goes_on=False, rewinds=False) == (told, told)


def test_another_number_of_ranks_is_named(core) -> None:
    core.join("0", session="new", incarnation="b", skips=True, ranks=4)
    assert any("had 1 ranks and now has 4" in row["text"] for row in core.events("note"))
