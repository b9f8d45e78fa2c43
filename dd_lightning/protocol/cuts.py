"""Consistent cuts: the state of the whole run at one moment, and nobody stops for it.

Each learner records its state at the end of a batch and marks all that it sends from then on. Until
the syncer has made its own record it merges what is unmarked, keeps every round open that has a
marked contribution, and does not book what marked applies tell. Its record comes last. So the
syncer's record never contains work that a learner did after its own, and no learner's record refers
to a version that the syncer's lacks. What was on its way is in the learners' records.

Under `wait: overlap` a learner inside a boundary may wait for rounds that are kept open. There, all
record at one common schedule clock, which nobody has passed yet.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from dd_lightning.protocol import holding
from dd_lightning.protocol.actions import CutDone, CutFailed, WriteCheckpoint
from dd_lightning.protocol.learner_core import NOTHING_HELD, FragmentState, JoinState, LearnerCore
from dd_lightning.protocol.learner_link import LearnerLink, LinkPlugin
from dd_lightning.protocol.members import FINISHING, JOINING, Member, median_step
from dd_lightning.protocol.messages import (
    Contents,
    Contribution,
    ContributionHeader,
    CutOver,
    CutRecorded,
    CutTaken,
    Join,
    RoundKey,
    TakeCut,
    Welcome,
)
from dd_lightning.protocol.run_parts import MERGING
from dd_lightning.protocol.run_state import Round, SyncerPlugin

if TYPE_CHECKING:
    from dd_lightning.protocol.syncer_core import SyncerCore

# --------------------------------------------------------------------- the learner's part

PLAIN = ("fragment", "step", "steps", "tokens", "odometer", "boundary_wait_s", "final", "unasked")
WAITS_FOR_RECORDS, WAITS_FOR_FILES = "records", "files"


def record_cut(core: LearnerCore, cut: str) -> dict[str, Any]:
    """All that decides what the learner does next, as plain values and tensors that
    `torch.load(weights_only=True)` takes. What it sends from now on is marked.

    Tensors are shared with the core, which never changes them in place. Fragments that have arrived
    and pulls that wait are left out: both are sent again after a restore.
    """
    core.mark = cut
    schedule = core.schedule
    return {
        "step": core.step,
        "odometer": core.odometer,
        "epoch": core.epoch,
        "schedule": [
            schedule.clock_base,
            schedule.offset,
            schedule.next_round,
            schedule.patient,
        ],
        "fragments": [_fragment_to_plain(state) for state in core.fragments],
    }


def restore_cut(
    core: LearnerCore,
    record: Mapping[str, Any],
    welcome: Welcome,
    encode: Callable[[Contribution], Any] = lambda _: None,
) -> None:
    """Go on where the record was made, as a part of the run that was restored from that cut. Its
    epoch is a new one: keys of the record's epoch become keys of this one.

    Args:
        encode: as contributions are for the way. It notes again what rounding leaves out of them.
    """

    def moved(key: Any) -> RoundKey:
        return (welcome.epoch if key[0] == record["epoch"] else key[0], key[1])

    core.step, core.odometer, core.epoch = record["step"], record["odometer"], welcome.epoch
    schedule = core.schedule
    schedule.attach(welcome, core.step)
    schedule.clock_base, schedule.offset, schedule.next_round, schedule.patient = record["schedule"]
    for state, row in zip(core.fragments, record["fragments"], strict=True):
        state.version, state.closed = moved(row["version"]), moved(row["closed"])
        state.steps, state.tokens, state.reload = row["steps"], row["tokens"], row["reload"]
        state.base, state.anchor, state.owed = row["base"], row["anchor"], row["owed"]
        state.merged_round = None if row["settled"] is None else moved(row["settled"])
        state.has_kept = row["has_kept"]
        state.contents = row["contents"] and Contents(*row["contents"])
        awaited = row["awaited"]
        state.awaited = None if awaited is None else (moved(awaited[0]), awaited[1])
        state.last_sent = None
        if (found := row["snapshot"]) is not None:
            epoch, number = moved(found["round"])
            header = ContributionHeader(
                generation=0,
                epoch=epoch,
                round=number,
                base=moved(found["base"]),
                bits=found["bits"],
                **{name: found[name] for name in PLAIN},
            )
            state.last_sent = Contribution(
                header, found["values"], found["anchor"], found["reference"], found.get("owed")
            )
            if found["anchor"] is not None:
                encode(state.last_sent)
    for state, merged_upto in zip(core.fragments, welcome.merged_upto, strict=True):
        state.settle(merged_upto, core.step, core.odometer)


def join_of_cut(record: Mapping[str, Any]) -> dict[str, Any]:
    """What a join states of the record: `step`, `odometer`, `versions` and `pending`."""
    rows = record["fragments"]
    return {
        "step": record["step"],
        "odometer": record["odometer"],
        "versions": tuple(tuple(row["version"]) for row in rows),
        "pending": tuple((row["steps"], row["tokens"]) for row in rows),
    }


def _fragment_to_plain(state: FragmentState) -> dict[str, Any]:
    last = state.last_sent
    return {
        "version": list(state.version),
        "closed": list(state.closed),
        "steps": state.steps,
        "tokens": state.tokens,
        "reload": state.reload,
        "has_kept": state.has_kept,
        "contents": state.contents and list(state.contents),
        "base": savable(state.base),
        "anchor": savable(state.anchor),
        "owed": savable(state.owed),
        "settled": None if state.merged_round is None else list(state.merged_round),
        "awaited": None if state.awaited is None else [list(state.awaited[0]), state.awaited[1]],
        "snapshot": None if last is None else {
            "round": list(last.header.key),
            "base": list(last.header.base),
            "bits": last.header.bits,
            "values": savable(last.values),
            "anchor": savable(last.anchor),
            "reference": savable(last.reference),
            "owed": savable(last.owed),
            **{name: getattr(last.header, name) for name in PLAIN},
        },
    }  # fmt: skip


def savable(found: Mapping[str, Any] | None) -> dict[str, Any] | None:
    """Return them for `torch.save`, which refuses views of one memory in several dtypes."""
    if found is None or len({tensor.dtype for tensor in found.values()}) < 2:
        return None if found is None else dict(found)
    return {name: tensor.clone() for name, tensor in found.items()}


class CutLink(LinkPlugin):
    """Of a learner's link. A process that was restored from its part of a cut learns from its first
    welcome whether the run was too. If so, it carries on the account of the process that made the
    record; if not, it is a newcomer with a checkpoint, and holds nothing of Θ."""

    messages = TakeCut | CutOver

    def joining(self, join: Join, first: Join) -> Join:
        return replace(join, state_from=first.state_from) if first.cut else join

    def welcomed(self, link: LearnerLink, welcome: Welcome) -> None:
        first = link.first_join
        if not first.cut:
            return
        if welcome.cut:
            link.has_all_fragments()
        else:
            link.held = JoinState(first.step, 0, (), ())
        link.first_join = replace(
            first,
            cut="",
            former=first.former if welcome.cut else "",
            odometer=0,
            versions=(),
            pending=(),
        )


# --------------------------------------------------------------------- the syncer's part


@dataclass(slots=True)
class CutPart:
    """One learner's part."""

    member: Member  # the generation that was asked
    told_s: float
    recorded: CutRecorded | None = None
    taken: CutTaken | None = None


@dataclass(slots=True)
class CutInProgress:
    """The cut that is being taken."""

    cut: str
    began_s: float
    deadline_s: float
    at_clock: int | None
    parts: dict[str, CutPart]
    phase: str = WAITS_FOR_RECORDS
    holds: bool = False  # somebody has recorded: rounds may be held back
    without: dict[str, str] = field(default_factory=dict)  # learner to why
    manifest: dict[str, Any] = field(default_factory=dict)  # once the syncer's record is made
    saved: bool = False  # and on disk


class Cuts(SyncerPlugin):
    """Takes one cut at a time. `timeouts.cut` bounds how long rounds are held back,
    `timeouts.flush` the writing of files. Past either the cut has failed, in words, and nothing
    else has changed.

    Args:
        number: of the last cut that was taken of this run.
    """

    def __init__(self, number: int = 0) -> None:
        self.number = number
        self.in_progress: CutInProgress | None = None
        self.handlers = {CutRecorded: self._recorded, CutTaken: self._taken}

    def attach(self, core: SyncerCore) -> None:
        super().attach(core)
        self._core, self._rounds = core, core.rounds

    # ------------------------------------------------------------------ asked for

    def request(self, now: float, number: int = 0) -> str:
        """Begin a cut; its id. `CutDone` or `CutFailed` follows.

        Args:
            number: that it is to have; 0: the next.

        Raises:
            ValueError: none can be taken now, and why.
        """
        run = self.run
        objection = self._objection(number)
        at_clock = self._common_clock() if run.config.algorithm.wait == "overlap" else None
        if not objection and at_clock is not None:
            objection = self._ends_before(at_clock)
        if objection:
            raise ValueError(f"no distributed checkpoint can be taken now: {objection}")
        self.number = number or self.number + 1
        cut = f"c{self.number}"
        steps_to_go = 0
        if at_clock is not None:
            steps_to_go = at_clock - min((m.clock or 0) for m in run.live)
        step_s = 2 * (median_step(run.training) or 0.0) + run.config.timeouts.round  # it may wait
        patience_s = self._hold_s + steps_to_go * step_s
        # one that still downloads its first weights has nothing to record, and may take minutes
        following = [m for m in run.live if not m.apart]
        loaded = [m for m in following if not self._is_downloading(m)] or following
        parts = {m.learner: CutPart(m, now) for m in loaded}
        self.in_progress = CutInProgress(cut, now, now + patience_s, at_clock, parts)
        for member in loaded:
            self._tell(member)
        run.write_row("cut", cut=cut, state="asked", learners=sorted(parts), at_clock=at_clock)
        self._core.settle(now)
        return cut

    @property
    def _hold_s(self) -> float:
        """Learners record after the step that they are in, or the next."""
        return max(self.run.config.timeouts.cut, 3 * (median_step(self.run.training) or 0.0))

    def _objection(self, number: int) -> str:
        run = self.run
        if self.in_progress is not None:
            return f"{self.in_progress.cut} is under way"
        if 0 < number <= self.number:
            return f"somebody else has asked for c{self.number} meanwhile; ask again"
        if self._core.ending.decided is not None or run.in_state(FINISHING):
            return "the run is ending, and its last checkpoint holds everything"
        if not run.initialized or not (run.started or run.recovery.is_under_way):
            return "its rounds have not started yet"
        if not run.live:
            return "no learner is there"
        if run.recovery.is_under_way or all(member.apart for member in run.live):
            return "a recovery is under way; ask again once `dd-lightning status` shows merges"
        return ""

    def _common_clock(self) -> int:
        """When the next round is applied: it is not open yet, so all learners will wait for it."""
        run, algorithm = self.run, self.run.config.algorithm
        due = -(
            -(run.book.next_round * algorithm.sync_every + run.book.offset) // run.book.fragments
        )
        furthest = max((member.clock or 0 for member in run.live), default=0)
        return max(due + algorithm.overlap, furthest + 1)

    def _ends_before(self, at_clock: int) -> str:
        for member in self.run.live:
            steps = member.join.max_steps or self.run.config.max_steps
            own_step = at_clock - (member.clock_base or 0)
            if steps is not None and own_step >= steps:
                return (
                    f"learner {member.learner} ends at its step {steps}, before the common one "
                    f"({own_step}) at which all would record"
                )
        return ""

    # ------------------------------------------------------------------ what the core asks

    def holds_back(self, round_: Round) -> bool:
        """A round with a contribution from after its learner's record waits for ours."""
        cut = self.in_progress
        if cut is None or cut.phase != WAITS_FOR_RECORDS:
            return False
        held = (*round_.contributions.values(), *round_.finals.values())
        return any(each.header.cut == cut.cut for each in held)

    def postpones(self, mark: str) -> bool:
        """Whether losses reported with this cut id wait until the syncer has its own record."""
        cut = self.in_progress
        return cut is not None and cut.phase == WAITS_FOR_RECORDS and mark == cut.cut

    # ------------------------------------------------------------------ what is heard

    def _recorded(self, member: Member, message: CutRecorded, _: Any, now: float) -> None:
        part = self._part(member, message.cut)
        if part is not None and part.recorded is None:
            part.recorded = message

    def _taken(self, member: Member, message: CutTaken, _: Any, now: float) -> None:
        """A learner's part is on disk, or could not be written."""
        part = self._part(member, message.cut)
        if part is None:
            return
        if message.error:
            self._fail(f"learner {member.learner} could not write its part: {message.error}", now)
        else:
            part.taken = message

    def _part(self, member: Member, cut: str) -> CutPart | None:
        if self.in_progress is None or self.in_progress.cut != cut:
            return None
        part = self.in_progress.parts.get(member.learner)
        return part if part is not None and part.member is member else None

    def saved(self, cut: str, now: float, refused: str = "") -> None:
        """The syncer's part is on disk; or the disk did not take it, and why."""
        if self.in_progress is not None and self.in_progress.cut == cut:
            if refused:
                self._fail(refused, now)
            else:
                self.in_progress.saved = True
        self._core.settle(now)

    # ------------------------------------------------------------------ after every event

    def after_event(self, now: float) -> None:
        """Bring the cut up to date with what just happened."""
        cut = self.in_progress
        if cut is None:
            return
        self._drop_the_gone(cut)
        self._bound_the_hold(cut, now)
        if not cut.parts:
            self._fail("no learner that was asked is left", now)
        elif self._core.ending.decided is not None:
            self._fail("the run is ending", now)
        elif self.run.recovery.is_under_way and cut.phase == WAITS_FOR_RECORDS:
            self._fail("a recovery has begun; ask again once it is over", now)
        elif now >= cut.deadline_s:
            self._fail(self._too_late(cut), now)
        elif cut.phase == WAITS_FOR_RECORDS:
            self._record_if_ready(cut, now)
        elif cut.saved and all(part.taken is not None for part in cut.parts.values()):
            self._finish(cut, now)
        if self.in_progress is not None:
            self._tell_again(cut, now)

    def _drop_the_gone(self, cut: CutInProgress) -> None:
        """Go on without learners that died, left or joined anew, unless their part is on disk. Even
        then it is of no use if another process has followed before the syncer's record, which has
        that one's account."""
        for learner, part in list(cut.parts.items()):
            asked, newest = part.member, self.run.members[learner]
            is_followed = newest.join.incarnation != asked.join.incarnation
            is_lost = not asked.live and (part.taken is None or part.recorded is None)
            if is_lost or (is_followed and cut.phase == WAITS_FOR_RECORDS):
                del cut.parts[learner]
                cut.without[learner] = f"is {asked.state}" if newest is asked else "joined anew"
        for member in self.run.live:
            if member.learner not in cut.parts and cut.phase == WAITS_FOR_RECORDS:
                cut.without.setdefault(member.learner, "joined meanwhile")

    def _is_downloading(self, member: Member) -> bool:
        """Whether a new process still lacks some of the weights, or a peer's optimizer state."""
        if member.state != JOINING or member.join.continues:
            return False
        arrived = sum(one != NOTHING_HELD for one in member.outbox.arrived.values())
        return arrived < len(self.run.versions) or member.join_row is not None

    def _bound_the_hold(self, cut: CutInProgress, now: float) -> None:
        """From the first record on, `timeouts.cut` runs. The message of that record may be lost;
        then a marked contribution tells of it."""
        recorded = any(part.recorded is not None for part in cut.parts.values())
        if not cut.holds and (recorded or any(map(self.holds_back, self.run.book.all()))):
            cut.holds = True
            cut.deadline_s = min(cut.deadline_s, now + self._hold_s)

    def _record_if_ready(self, cut: CutInProgress, now: float) -> None:
        finishing = [m.learner for m in self.run.in_state(FINISHING) if m.learner in cut.parts]
        late = [name for name in finishing if cut.parts[name].recorded is None]
        if late:
            self._fail(f"learner {late[0]} did its last step before it had recorded", now)
            return
        if any(part.recorded is None for part in cut.parts.values()):
            return
        if not self._rounds.pause_merges():
            return
        self.run.actions.append(WriteCheckpoint(self._record(cut)))
        cut.phase = WAITS_FOR_FILES
        cut.deadline_s = now + self.run.config.timeouts.flush
        self.run.write_row("cut", cut=cut.cut, state="recorded", seconds=now - cut.began_s)
        self._rounds.resume_merges()
        self._release_rounds(now)

    def _release_rounds(self, now: float) -> None:
        """Nothing is held back any more."""
        for round_ in list(self.run.book.open.values()):
            self._rounds.close_if_ready(round_, now)
        self._rounds.lost_work.book()

    def _record(self, cut: CutInProgress) -> dict[str, Any]:
        """The state of a checkpoint, and what `CutRestore` needs besides."""
        run, state = self.run, self.run.state()
        odometers = {}
        for learner, part in cut.parts.items():
            member = run.members[learner]
            assert part.recorded is not None  # all have
            odometers[member.join.incarnation] = part.recorded.odometer
            cut.manifest.setdefault("learners", {})[learner] = {
                "generation": part.member.generation,
                "incarnation": member.join.incarnation,
                "step": part.recorded.step,
                "odometer": part.recorded.odometer,
            }
        for account in state["accounts"]:  # a report may be from after the record
            account["odometer"] = odometers.get(account["incarnation"], account["odometer"])
        state["finished"] = [name for name in state["finished"] if name not in cut.parts]
        for name in ("epoch", "merges", "versions", "run_id", "tokens_merged"):
            cut.manifest[name] = state[name]
        state["cut"] = {
            "id": cut.cut,
            "open": sorted(round_.number for round_ in run.book.all()),
            "made_by": [list(key) for key in run.fragments.made_by],
            "learners": {
                learner: row
                | {
                    "clock_base": run.members[learner].clock_base,
                    **holding.to_plain(run.members[learner]),
                }
                for learner, row in cut.manifest["learners"].items()
            },
        }
        return state

    # ------------------------------------------------------------------ ends

    def _finish(self, cut: CutInProgress, now: float) -> None:
        learners = {
            learner: row | {"file": cut.parts[learner].taken.file}  # type: ignore[union-attr]
            for learner, row in cut.manifest["learners"].items()
            if learner in cut.parts
        }
        manifest = cut.manifest | {
            "cut": cut.cut,
            "learners": learners,
            "without": cut.without,
            "seconds": now - cut.began_s,
        }
        self._end(cut, now, "done")
        self.run.actions.append(CutDone(cut.cut, manifest))

    def _fail(self, reason: str, now: float) -> None:
        cut = self.in_progress
        assert cut is not None  # callers look
        self._end(cut, now, "failed", reason=reason)
        self.run.actions.append(CutFailed(cut.cut, reason))
        if cut.phase == WAITS_FOR_RECORDS:
            self._release_rounds(now)

    def _end(self, cut: CutInProgress, now: float, state: str, **fields: Any) -> None:
        self.in_progress = None
        for learner in cut.parts:
            member = self.run.members[learner]
            over = CutOver(generation=member.generation, cut=cut.cut, complete=state == "done")
            self.run.say(member.session, over)
        self.run.write_row("cut", cut=cut.cut, state=state, seconds=now - cut.began_s, **fields)

    def _too_late(self, cut: CutInProgress) -> str:
        """Who is waited for, and what to do."""
        records = cut.phase == WAITS_FOR_RECORDS
        waited = [
            f"{learner} ({self.run.members[learner].state})"
            for learner, part in sorted(cut.parts.items())
            if (part.recorded if records else part.taken) is None
        ]
        if not waited:
            return "the syncer's own record was not written in time"
        bound = "cut" if records else "flush"
        seconds = getattr(self.run.config.timeouts, bound)
        did = "recorded" if records else "written"
        return (
            f"learner {', '.join(waited)} had not {did} its part within timeouts.{bound} = "
            f"{seconds:g} s; ask again, or raise it"
        )

    # ------------------------------------------------------------------ repeats

    def _tell(self, member: Member) -> None:
        assert self.in_progress is not None
        order = TakeCut(
            generation=member.generation,
            cut=self.in_progress.cut,
            at_clock=self.in_progress.at_clock,
        )
        self.run.say(member.session, order)

    def _tell_again(self, cut: CutInProgress, now: float) -> None:
        """The order, or the answer to it, may have been lost."""
        for learner, part in cut.parts.items():
            waits = part.taken is None or part.recorded is None
            if waits and now >= part.told_s + self._patience_s(learner):
                part.told_s = now
                self._tell(self.run.members[learner])

    def _patience_s(self, learner: str) -> float:
        step = median_step(self.run.training) or 0.0
        return self._rounds.pull_timeout(self.run.members[learner], step)

    def deadlines(self) -> list[float]:
        """When something here falls due."""
        cut = self.in_progress
        if cut is None:
            return []
        told = [part.told_s + self._patience_s(learner) for learner, part in cut.parts.items()]
        return [cut.deadline_s, *told]


# --------------------------------------------------------------------- a run restored from a cut


class CutRestore(SyncerPlugin):
    """Goes on with the run that the cut was taken of: the same state, in a new epoch.

    Versions and rounds keep their numbers, the outer momentum stays, no recovery is needed, and
    the rounds that were open are open again. They close, and new ones open, once every learner of
    the cut is back with its part, or `timeouts.reanchor` after the first join. What a learner held
    that does not come is lost (`dead`). One that lived on beside the restore takes Θ as it is, and
    what it did since is lost (`rollback`).

    Args:
        state: what `Cuts` put into the syncer's record.
    """

    def __init__(self, state: Mapping[str, Any]) -> None:
        self._state = state
        record = state["cut"]
        self._rows: dict[str, dict[str, Any]] = record["learners"]
        self._back: dict[str, str] = {}  # learner to the process that carries its part on
        self._awaited = set(self._rows)
        self._began_s: float | None = None  # when the first learner joined

    def attach(self, core: SyncerCore) -> None:
        super().attach(core)
        self._rounds = core.rounds
        core.checkpoints.request()  # what `--resume` would find is of the run before
        core.restored_from = self._state["cut"]["id"]
        run = self.run
        run.recovery.phase = MERGING  # its learners go on where they were
        run.fragments.made_by = [self._moved(key) for key in self._state["cut"]["made_by"]]
        for account in run.tokens.accounts.values():
            account.merged_upto = [key and self._moved(key) for key in account.merged_upto]
        run.fragments.kept_from = [n for _, n in run.versions]
        run.history.lineage_epoch = run.epoch

    def _moved(self, key: Any) -> RoundKey:
        return (self.run.epoch if key[0] == self._state["epoch"] else key[0], key[1])

    def may_start(self) -> bool:
        return bool(self.run.live) and not self._awaited

    # ------------------------------------------------------------------ who joins

    def resume(self, join: Join, now: float) -> Callable[[Member], None] | None:
        """A learner that carries on its part of the cut gets back what it had."""
        self._begin(now)
        row = self._rows.get(join.learner)
        if row is None or join.cut != self._state["cut"]["id"]:
            return None
        if (join.former, join.step, join.odometer) != tuple(
            row[name] for name in ("incarnation", "step", "odometer")
        ):
            return None
        is_repeat = self._back.get(join.learner) == join.incarnation  # it did not hear the answer
        if not is_repeat and join.learner not in self._awaited:
            return None
        return lambda member: self._take_back(member, row)

    def _begin(self, now: float) -> None:
        """The first learner joins: from now on the others are waited for."""
        if self._began_s is not None:
            return
        self._began_s = now
        for number in self._state["cut"]["open"]:
            self._rounds.begin(number, now, awaiting=sorted(self._awaited))

    def _take_back(self, member: Member, row: Mapping[str, Any]) -> None:
        run, join = self.run, member.join
        self._rounds.offers.holds(member, map(self._moved, join.versions))
        member.clock_base = row["clock_base"]
        member.counts_at_once = True
        member.reload_ordered = 0  # its part may wait for a reload, which it then asks for
        member.welcome["cut"] = join.cut
        holding.restore(member, row)
        member.account.saw(join.odometer)
        for fragment, (_, tokens) in enumerate(join.pending):
            self._rounds.lost_work.holds(member, fragment, join.odometer, tokens)
            if member.versions[fragment] < run.versions[fragment]:
                self._rounds.downloads.require(member, fragment)
        self._back[join.learner] = join.incarnation

    def joined(self, member: Member, now: float) -> None:
        """It came with its part, or as another process: open rounds wait for it no longer."""
        carries_on = self._back.get(member.learner) == member.join.incarnation
        for round_ in list(self.run.book.open.values()):
            if member.learner not in round_.awaiting:
                continue
            round_.awaiting.discard(member.learner)
            if carries_on:
                round_.roster += (member.learner,)
                self._rounds.ask(round_, member, now, since_s=round_.opened_s)
            self._rounds.close_if_ready(round_, now)
        self._awaited.discard(member.learner)
        self._rounds.lost_work.book()

    # ------------------------------------------------------------------ time

    def deadlines(self) -> list[float]:
        """When the learners that are still missing are given up."""
        if not self._awaited or self._began_s is None:
            return []
        return [self._began_s + max(self.run.config.timeouts.reanchor, self.run.whole_state_s)]

    def after_event(self, now: float) -> None:
        """Go on without those who have not come in time."""
        if not any(now >= deadline for deadline in self.deadlines()):
            return
        missing = ", ".join(sorted(self._awaited))
        self.run.warn_once(
            "whole",
            f"learner {missing} of distributed checkpoint {self._state['cut']['id']} did not "
            "come back within timeouts.reanchor: the run goes on without, and what it held is lost",
        )
        self._awaited.clear()
        for round_ in list(self.run.book.open.values()):
            round_.awaiting.clear()
            self._rounds.close_if_ready(round_, now)
