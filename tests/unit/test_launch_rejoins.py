"""What the tape says of processes that were started again."""

from __future__ import annotations

import json

import pytest

from dd_lightning.experiment.running.attendance import FOLLOWED_LINES, Attendance
from dd_lightning.records.tape_parts import NewRows

pytestmark = pytest.mark.unit


def join(learner, cause="join"):
    return {"event": "join", "learner": learner, "generation": 1, "cause": cause}


def state(learner, name="training"):
    return {"event": "state", "learner": learner, "generation": 1, "state": name}


def merge(epoch):
    return {"event": "merge", "epoch": epoch}


SYNCER_START = [{"event": "syncer_start", "epoch": epoch} for epoch in range(4)]


@pytest.fixture
def run():
    """Syncer and learner 0 at work in epoch 1."""
    found = Attendance()
    for role in ("syncer", "learner 0"):
        found.started(role)
    for event in (SYNCER_START[1], join("0"), state("0"), merge(1)):
        found.feed(event)
    assert found.has_joined("syncer") and found.has_joined("learner 0") and found.missing() == []
    return found


def dies(run, role):
    """It is killed, and started again."""
    run.died(role)
    run.started(role)


def test_a_learner_is_missing_until_it_has_joined_and_made_a_step(run):
    run.died("learner 0")
    (sentence,) = run.missing()
    assert sentence == "learner 0 died, and its next life had not joined when the run ended"
    run.started("learner 0")
    run.feed(state("0"))  # of the life before
    assert not run.has_joined("learner 0")
    run.feed(join("0"))
    assert run.has_joined("learner 0") and "had not finished a step" in str(run.missing())
    run.feed(state("0"))
    assert run.missing() == []


def test_a_learner_that_has_no_step_left_is_back_when_it_hands_in(run):
    dies(run, "learner 0")
    for event in (join("0"), state("0", "finishing")):
        run.feed(event)
    assert run.missing() == []


def test_a_re_attach_is_no_new_process(run):
    dies(run, "learner 0")
    run.feed(join("0", "re-attach"))
    assert not run.has_joined("learner 0")


def test_a_syncer_is_back_when_it_merges_in_its_own_epoch(run):
    dies(run, "syncer")
    for event in (SYNCER_START[2], merge(1)):
        run.feed(event)
    assert run.has_joined("syncer") and "had merged nothing yet" in run.missing()[0]
    run.feed(merge(2))
    assert run.missing() == []


def test_a_syncer_that_finds_nothing_to_merge_and_ends_in_order_is_back(run):
    dies(run, "syncer")
    for event in (SYNCER_START[2], {"event": "run_end", "status": "finished"}):
        run.feed(event)
    assert run.missing() == []


def test_a_proxy_is_back_when_it_listens(run):
    run.started("proxy")
    dies(run, "proxy")
    assert len(run.missing()) == 1 and not run.has_joined("proxy")
    run.listens("proxy")
    assert run.has_joined("proxy") and run.missing() == []


def test_members_are_those_that_the_tape_lets_in_planned_or_not(run):
    run.feed(join("7"))
    assert run.members == {"0", "7"} and not run.has_joined("learner 7")
    run.feed({"event": "leave", "learner": "7"})
    run.feed({"event": "dead", "learner": "0"})
    assert run.members == set()
    run.feed(join("7"))
    run.feed(SYNCER_START[2])
    assert run.members == set()


def test_a_tail_reads_whole_lines_once_and_skips_what_it_is_told_to(tmp_path):
    tape = tmp_path / "tape.jsonl"
    assert NewRows(tape).read() == []

    def append(event, end="\n"):
        with open(tape, "a") as file:
            file.write(json.dumps(event, separators=(",", ":")) + end)

    append(join("0"))
    tail = NewRows(tape, wanted=FOLLOWED_LINES)
    late = NewRows(tape, tape.stat().st_size, FOLLOWED_LINES)
    append({"event": "contribution"})
    append(state("0"), end="")
    assert [event["event"] for event in tail.read()] == ["join"]
    append({}, end="")  # the torn line is cut off when the syncer starts again
    with open(tape, "rb+") as file:
        file.truncate(file.read().rindex(b"\n") + 1)
    append(merge(1))
    assert [event["event"] for event in tail.read()] == ["merge"]
    assert [event["event"] for event in late.read()] == ["merge"]
