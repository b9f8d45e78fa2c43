"""Neither the machines that have gone nor those that are here make a message cost more."""

import cProfile
import gc
import types

import pytest
from bench_fleet import measure
from msgspec.structs import replace
from virtual_fleet import Fleet, Setting

from dd_lightning.protocol.accounts import FORGOTTEN
from dd_lightning.protocol.actions import Send
from dd_lightning.protocol.messages import Refused, Welcome
from dd_lightning.protocol.recovery.rollback import rolled_back
from dd_lightning.protocol.sites.forgetting import MOST_REPLACED
from dd_lightning.protocol.syncer_core import SyncerCore

pytestmark = pytest.mark.property
SMALL = {"parameters": 1e8, "step_s": 2.0, "merge_s": 0.0}


@pytest.fixture(scope="module")
def aged():
    """Return a fleet after many replacements, an early state of it, and the joins of that time."""
    fleet = Fleet(Setting(sites=3, lifetime_s=40, **SMALL))
    fleet.run_until(lambda: fleet.core.run.merges > 24)
    early, joins = fleet.core.state(), [one.join for one in fleet.core.run.members.values()]
    measure(fleet, replacements=90)
    return fleet, early, joins


def strings_in(root):
    seen, waiting = {}, [root]
    while waiting:
        one = waiting.pop()
        if id(one) not in seen and not isinstance(one, type | types.FunctionType):
            seen[id(one)] = one
            waiting += [*gc.get_referents(one), *(one if isinstance(one, dict) else ())]
    return {one for one in seen.values() if isinstance(one, str)}


def restarted(fleet, state):
    return SyncerCore(fleet.core.config, run_id="fleet", epoch=5, restored=state)


def answer(core, join, now):
    core.take()
    core.receive("session", join, now)
    sent = [one.message for one in core.take() if isinstance(one, Send)]
    return next(one for one in sent if isinstance(one, Welcome | Refused))


def test_only_the_totals_of_a_machine_stay(aged):
    fleet, early, _ = aged
    assert not strings_in(fleet.core) & early["generations"].keys()
    assert len(fleet.core.run.members) <= 4 + MOST_REPLACED
    for row in fleet.core.run.ledger(FORGOTTEN):
        assert row["processed"] == row["merged"] + row["lost"] and row["merged"]
    assert restarted(fleet, fleet.core.state()).run.tokens_merged == fleet.core.run.tokens_merged


def test_a_rollback_brings_no_machine_back(aged):
    fleet, early, _ = aged
    core = restarted(fleet, rolled_back(early, fleet.core.state(), 4, 1)[0])
    assert not strings_in(core) & early["generations"].keys()
    assert core.run.tokens_merged == early["tokens_merged"]


def test_a_replacement_continues_the_data_of_a_machine_that_only_the_checkpoint_knows(aged):
    fleet, _, (join, *_) = aged
    core = restarted(fleet, fleet.core.state())
    refused = answer(core, join, 0.0)  # its predecessor may be about to return
    welcome = answer(core, replace(join, number=9), refused.retry_s)
    assert core.run.arrivals.slots[join.learner] < 3 and not core.run.notices.warned
    assert welcome.is_new_id
    assert welcome.generation > 1, "the tape has this id from its first machine"


def test_the_newcomer_that_has_waited_longest_gets_the_next_slot():
    fleet = Fleet(Setting(sites=2, **SMALL))
    measure(fleet, 5)
    core, gone = fleet.core, fleet.core.run.live[0]
    core.disconnected(gone.session, 10.0)
    early, late = (replace(gone.join, learner=name, incarnation=name) for name in "ab")
    assert answer(core, early, 19.0).retry_s and answer(core, late, 20.5).retry_s
    assert answer(core, early, 21.0).data_slot == gone.data_slot


def test_a_forgotten_process_is_told_to_start_anew(aged):
    fleet, _, (join, *_) = aged
    refused = answer(fleet.core, replace(join, generation=1, epoch=1), fleet.now)
    assert refused.fatal and "Start it anew" in refused.reason


def test_the_work_for_each_learner_does_not_grow_with_their_number():
    def calls(sites):
        fleet = Fleet(Setting(sites=sites, **SMALL))
        measure(fleet, 20)
        with cProfile.Profile() as profile:
            measure(fleet, 8)
        return sum(one.callcount for one in profile.getstats()) / sites

    assert calls(64) < 1.25 * min(calls(8), calls(16))
