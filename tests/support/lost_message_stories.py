"""Short runs, each of which needs some kinds of messages and must end well if they are lost."""

import base64
from types import SimpleNamespace

import msgspec
from msgspec.structs import replace

from dd_lightning.protocol import messages as msg
from dd_lightning.protocol.actions import SendFragment, StoreResult
from dd_lightning.protocol.data.hands import Deck
from dd_lightning.protocol.data.leases import Draw
from dd_lightning.protocol.data.slot_link import SlotLink
from dd_lightning.protocol.delivery.last_download import DownloadingLink
from dd_lightning.protocol.learner_link import Deliver, SendToSyncer
from dd_lightning.protocol.model import model_files, result
from tests.fleet import Fleet, of_a_large_model
from tests.fleet_donors import DonatingFleet
from tests.fleet_learner import Spec
from tests.scripted_core import TENSORS, ScriptedCore
from tests.support.fleet_clock import ClockFleet

STORIES = {}
SMALL = {"fragments": 2, "sync_every": 4}


def story(*kinds, is_quick=False):
    def register(play):
        play.is_quick = is_quick
        STORIES.update(dict.fromkeys(kinds, play))

    return register


def arrives(fault, message):
    return type(message).__name__ != fault.kind or bool(fault.strike())


def played(fleet, fault):
    fleet.message_faults.append(fault)
    ledgers = fleet.run().finish()
    assert fleet.done.status == "finished" and all(one[0]["merged"] for one in ledgers.values())
    return fleet


@story("Inner", "DonateState", "StateChunk", "StateReceived", "StateLoaded", "StateComing")
def a_restarted_learner_trains_with_or_without_a_peers_state(fault, _):
    fleet = DonatingFleet([Spec(steps=70)] * 2, 0, algorithm=SMALL, timeouts={"donor": 6.0})
    fleet.at(10, lambda _: fleet.kill("1", back_after=1.0))
    assert played(fleet, fault).current["1"].steps and not fleet.donations.receivers


@story("StateFailed", "StateOver")
def a_restarted_learner_trains_although_no_state_comes(fault, _):
    fleet = DonatingFleet([Spec(steps=70)] * 2, 0, algorithm=SMALL, timeouts={"donor": 6.0})
    fleet.at(10, lambda _: fleet.kill("1", back_after=1.0))
    fleet.message_faults.append(type(fault)("StateChunk", "lose", left=10**9))
    for at_s in (15, 16):
        fleet.at(at_s, lambda _: fleet.current["0"].link.say(msg.StateFailed(0, 1, "no memory")))
    assert played(fleet, fault).current["1"].steps and not fleet.donations.receivers


@story("TakeCut", "CutRecorded", "CutTaken", "CutOver")
def a_cut_is_completed(fault, _):
    fleet = Fleet([Spec(steps=40)] * 2, algorithm=SMALL)
    fleet.at(8, fleet.cut_taker.request)
    assert played(fleet, fault).cuts.done and not fleet.cuts.failed


@story("Freeze", "SnapshotPart", "Staged", "Installed")
def a_pass_is_completed(fault, _):
    timeouts = {"round": 8.0, "lease": 8.0, "reanchor": 8.0}
    fleet = Fleet([Spec(steps=200)] * 2, algorithm=SMALL, timeouts=timeouts)
    fleet.at(10, lambda _: fleet.kill_syncer(20.0))
    merges = [row for row in played(fleet, fault).events("merge") if row["epoch"] == 2]
    assert merges[0]["reanchor"] and not merges[-1]["reanchor"]
    assert set(merges[-1]["contributors"]) == {"0", "1"} and len(merges) > 20


@story("Clock", "ClockTaken")
def a_slow_learner_ends_with_the_run(fault, _):
    specs = [Spec(steps=60), Spec(steps=60, step_s=3.0)]
    fleet = ClockFleet(specs, algorithm=SMALL | {"clock": "run"})
    slow = lambda: fleet.current["1"]  # noqa: E731
    for at_s in (40, 41):
        fleet.at(at_s, lambda _: slow().link.say(msg.ClockTaken(0, 1, slow().follower.clock)))
    assert played(fleet, fault).current["1"].together and slow().steps < 30


@story("RoomUpTo")
def a_synchronous_run_of_a_large_model_loses_nothing(fault, monkeypatch):
    of_a_large_model(monkeypatch)
    algorithm = {"wait": "overlap", "quorum": "all", "overlap": 1, "fragments": 4, "sync_every": 4}
    fleet = played(Fleet([Spec(steps=16)] * 2, algorithm=algorithm), fault)
    assert {row["cause"] for row in fleet.events("lost")} <= {"overlap"}


@story("Stay")
def a_finished_learner_waits_through_long_steps(fault, monkeypatch):
    of_a_large_model(monkeypatch)
    specs = [Spec(steps=14, step_s=30.0), Spec(steps=4, step_s=200.0)]
    fleet = played(Fleet(specs, algorithm={"fragments": 12, "sync_every": 12}), fault)
    assert "unsent" not in {row["cause"] for row in fleet.events("lost")}


@story("FilesWanted", "FilesPart", is_quick=True)
def the_models_files_arrive(fault, monkeypatch):
    monkeypatch.setattr(model_files, "PART_BYTES", 10)
    core, link, parts, heard = ScriptedCore(1), model_files.FilesLink(bytes(range(25))), [], 0
    link.welcomed(SimpleNamespace(send=parts.append), None)
    core.join("0", has_files=True)
    for _ in range(30):
        core.advance(5.0, beats=("0",))
        wanted = core.sent("0", msg.FilesWanted)
        for one in wanted[heard:]:
            if arrives(fault, one):
                link.receive(one)
        heard = len(wanted)
        while parts:
            if arrives(fault, part := parts.pop()):
                core.receive("0", replace(part, generation=1))
    assert base64.b64decode(core.core.state()["meaning"]["files"]) == bytes(range(25))


@story("ResultPart", "ResultWanted", is_quick=True)
def a_result_arrives_whole(fault, monkeypatch):
    monkeypatch.setattr(result, "MOST_IN_FLIGHT", 3)
    core = ScriptedCore(1)
    core.join("0")
    core.member("0").released = True
    sender = result.ResultSender(20, (bytes([byte, byte]) for byte in range(10)))
    heard = 0
    for _ in range(30):
        parts = sender.ask()
        while parts:
            if arrives(fault, part := parts.pop(0)):
                core.receive("0", replace(part, generation=1))
            answers = core.sent("0", msg.ResultWanted)
            for answer in answers[heard:]:
                parts += sender.heard(answer) if arrives(fault, answer) else []
            heard = len(answers)
    stored = b"".join(action.data for action in core.actions if isinstance(action, StoreResult))
    assert sender.is_done and stored == bytes(sorted([*range(10)] * 2))


def talk(core, link, fault, seconds):
    """Connect a link to a scripted syncer for so long; return what it has delivered."""
    delivered = []
    for _ in range(seconds):
        core.now += 1.0
        link.tick(core.now)
        for action in link.take():
            heard = len(core.actions)
            if isinstance(action, Deliver):
                delivered.append(action.message)
            elif isinstance(action, SendToSyncer) and arrives(fault, action.message):
                core.receive("0", action.message)
            for one in core.actions[heard:]:
                if isinstance(one, SendFragment):
                    said = (one.generation, one.fragment, one.version, one.round, None)
                    link.receive(msg.Fragment(*said, core.payload), None, core.now)
                elif hasattr(one, "message") and arrives(fault, one.message):
                    link.receive(one.message, None, core.now)
    return delivered


@story("SlotGiven", is_quick=True)
def a_learner_is_told_its_slot(fault, _):
    link = SlotLink(msg.Join("0", "a", 0, asks_slot=True), now=0.0)
    link.connected(0.0)
    assert [one.index for one in talk(ScriptedCore(1), link, fault, 9)] == [0]


@story("Holding", "Lease", is_quick=True)
def a_learner_is_dealt_places_again_and_again(fault, _):
    core = ScriptedCore(1).started("0")
    draw = Draw(Deck("data", (1000,)), 0, 1)
    for second in range(200):
        holding = draw.due(float(second), 0.0)
        if holding is not None and arrives(fault, holding):
            core.receive("0", msgspec.structs.replace(holding, generation=1))
            for lease in core.sent("0", msg.Lease)[-1:]:
                if draw.is_answer(lease) and arrives(fault, lease):
                    draw.take(lease)
        assert draw.places(second, second + 1) == [(second, second + 1)]
    assert core.core.run.dealer.cursors["data"].dealt.ranges[0][1] > 150


@story("DataVerdict", is_quick=True)
def a_question_that_is_repeated_gets_the_same_verdict(fault, _):
    core = ScriptedCore(1).started("0")
    for _ in range(2):
        core.receive("0", msg.DataSummary(1, asks=True, first_batch="digest"))
    verdicts = [verdict for verdict in core.sent("0", msg.DataVerdict) if arrives(fault, verdict)]
    assert verdicts == [msg.DataVerdict(1)]


@story("FragmentWanted", is_quick=True)
def a_released_learner_gets_each_fragment_once(fault, monkeypatch):
    core = ScriptedCore(1)
    link = DownloadingLink(msg.Join("0", "a", 0, tensors=TENSORS), now=0.0)
    link.connected(0.0)
    talk(core, link, fault, 2)
    core.member("0").released, run = True, core.core.run
    released = msg.Released(generation=1, lacks=tuple(run.versions))
    monkeypatch.setattr(core.core.ending, "say_released", lambda _: run.say("0", released))
    came = [one.fragment for one in talk(core, link, fault, 30) if isinstance(one, msg.Fragment)]
    assert came == [0, 1] == [one.fragment for one in core.fragments_to("0")]
