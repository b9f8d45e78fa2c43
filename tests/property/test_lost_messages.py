"""No message is sent once and matters: every k-th of a kind is lost, and the run ends exactly.

One run has it all: a learner that is killed and comes back, one cut off, one that leaves, a twin
that is refused, one taken over, a contribution that does not hold, a straggler that is told to
finish, version 0 from the second learner after the first died. The messages that this run does not
need have stories of their own, in `tests/support/lost_message_stories.py`.
"""

from __future__ import annotations

from dataclasses import replace
from typing import get_args

import pytest
from msgspec.structs import replace as changed

from dd_lightning.protocol import messages as msg
from tests.draws import in_turn
from tests.fleet import MessageFault
from tests.fleet_learner import Spec
from tests.support.fleet_clock import ClockFleet
from tests.support.lost_message_stories import STORIES

pytestmark = pytest.mark.property
ALL = {kind.__name__ for kind in (*get_args(msg.TO_SYNCER), *get_args(msg.TO_LEARNER))}
OF_A_CONNECTION = {"Attach", "BetweenSyncers"}  # no core sees them, and they are lost only with it
KINDS = sorted(ALL - STORIES.keys() - OF_A_CONNECTION)
QUICK_CASE = ("ContributionHeader", 2)
TIMEOUTS = {"heartbeat": 2.0, "lease": 6.0, "round": 8.0, "reanchor": 8.0, "pull_least": 2.0,
            "finish": 20.0, "rejoin": 20.0, "connect": 20.0}  # fmt: skip


class Eventful(ClockFleet):
    """What is played is the same for every kind; `spoiled` contributions are refused."""

    def __init__(self, steps: int = 30, jitter: float = 0.0, **timeouts: float) -> None:
        learner = Spec(steps=steps, tokens=10, latency=0.4, jitter=jitter)
        specs = [replace(learner, start=0.1 * i) for i in range(5)]
        specs.append(replace(learner, steps=300, repeat=0.2))  # pulls come twice
        # 5: no k divides the fragments, so that it is not always the same one that is lost
        algorithm = {
            "fragments": 5,
            "sync_every": 8,  # an absence of over three rounds may cost a learner's work
            "quorum": 2,
            "apply": "rebase",
        }
        super().__init__(specs, algorithm=algorithm, timeouts=TIMEOUTS | timeouts)
        self.spoiled = 0
        self.at(0.7, lambda t: self.kill("0", back_after=3.0))  # before it handed in version 0
        self.at(12.0, lambda t: self.kill("1", back_after=4.0, from_step=10))
        self.at(13.0, lambda t: self.cut("2", 9.0, silent=True))
        self.at(20.0, lambda t: self.current["3"].goodbye(t))
        self.at(14.0, lambda t: self.cut("4", 2.0))
        self.at(18.0, lambda t: self.beside("4", takeover=False))
        self.at(25.0, lambda t: self.beside("4", takeover=True))

    def beside(self, name: str, takeover: bool) -> None:
        """A second process under a living one's id."""
        life = next(li for li in self.lives if li.name == name and li.alive)
        life.may_fail = True
        self.start(name, self.now, 10, takeover=takeover, may_fail=True)

    def to_syncer(self, life, message, payload, now) -> None:
        spoils = self.counts["ContributionHeader"] % 7 == 5
        if isinstance(message, msg.ContributionHeader) and spoils and not message.final:
            message = changed(message, fingerprint="of another model")
            self.spoiled += 1
        if isinstance(message, msg.Progress) and self.counts["Progress"] % 9 == 0:
            self.to_syncer(life, msg.Checkpointed(
                generation=message.generation, step=message.step, data_position=0), None, now,
            )  # fmt: skip
            self.to_syncer(life, msg.FirstBatches(message.generation, life.name), None, now)
            self.to_syncer(life, msg.Remark(message.generation, "a remark"), None, now)
            self.to_syncer(life, msg.UnsavedBuffers(message.generation, ()), None, now)
            self.to_syncer(life, msg.DataSummary(message.generation), None, now)
        super().to_syncer(life, message, payload, now)


@pytest.mark.parametrize(
    ("kind", "every"),
    [
        pytest.param(*case, marks=[] if case == QUICK_CASE else pytest.mark.slow)
        for case in sorted({QUICK_CASE, *in_turn(KINDS, (2, 3))})
    ],
)
def test_every_kth_message_of_a_kind_is_lost(kind, every) -> None:
    # A fragment that is not acknowledged is taken for slow, and sent again ever more rarely.
    # Without jitter, each repetition for one learner can be the k-th message again.
    fleet = Eventful(steps=120, jitter=0.1, flush=600.0) if kind == "Fragment" else Eventful()
    many = 10**9
    fault = MessageFault(kind, "lose", left=many, every=every, seen=every - 1)  # the first, too
    fleet.message_faults.append(fault)
    fleet.run(until=3000.0)
    ledgers = fleet.finish()
    assert fault.left < many, f"no {kind} was lost"
    assert fleet.done is not None and fleet.done.status == "finished"
    for name, rows in ledgers.items():
        for row in rows:
            assert row["processed"] == row["merged"] + row["lost"], name
    # what was lost is of processes that were killed, displaced or left; nothing for a message
    lost = {(event["learner"], event["cause"]) for event in fleet.events("lost")}
    assert lost <= {("0", "dead"), ("1", "dead"), ("4", "dead"), ("3", "unsent"), ("3", "dead")}
    assert ledgers["2"][0]["merged"] > 0 < ledgers["5"][0]["merged"]


@pytest.mark.parametrize(
    "kind",
    [
        kind if story.is_quick else pytest.param(kind, marks=pytest.mark.slow)
        for kind, story in STORIES.items()
    ],
)
def test_every_second_message_of_the_other_kinds_is_lost(kind, monkeypatch) -> None:
    fault = MessageFault(kind, "lose", left=10**9, every=2, seen=1)  # the first, too
    STORIES[kind](fault, monkeypatch)
    assert fault.left < 10**9, f"no {kind} was lost"


def test_the_story_has_every_kind() -> None:
    fleet = Eventful().run(until=3000.0)
    fleet.finish()
    assert [kind for kind in KINDS if not fleet.counts[kind]] == [] and fleet.spoiled > 2
