"""The first syncer's view of the further ones, which makes them look like parts of itself.

Their uploads reach the core as any other, with an `Upload` in place of the tensors, and the core's
actions on their fragments become orders. The core knows nothing of all this.

No learner is admitted before all syncers are ready. From then on the loss of any of them ends this
start, exactly as a crash of a single syncer would.
"""

from __future__ import annotations

import contextlib
import logging
from collections import OrderedDict, defaultdict, deque
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

from dd_lightning.protocol.actions import (
    Action,
    Forget,
    Merge,
    MergeResult,
    SendFragment,
    SetInitial,
    Warn,
    WriteCheckpoint,
)
from dd_lightning.protocol.layout import fragments_of, syncer_of
from dd_lightning.protocol.messages import Attach, Join, Message, Refused
from dd_lightning.protocol.run_state import RunState
from dd_lightning.syncer.checkpoints import Saved, cut_of
from dd_lightning.syncer.fragments import StoredFragments, most_payload_bytes
from dd_lightning.syncer.runtime import SyncerRuntime
from dd_lightning.syncer.settings import SyncerSettings
from dd_lightning.syncer.shards import messages as said
from dd_lightning.syncer.shards.gathering import Gathering
from dd_lightning.syncer.shards.link import NO_ADDRESS, FromShard, Link, Linked, Unlinked
from dd_lightning.theta import SyncerCheckpoint
from dd_lightning.transport.addresses import locate, part_folder, whole_run
from dd_lightning.transport.frames import Arrival, Disconnected, Malformed
from dd_lightning.transport.payload import PayloadError
from dd_lightning.transport.syncer_channel import ENDED_KEPT, SyncerChannel
from dd_lightning.version import __version__

log = logging.getLogger(__name__)
HOLD_S = 5.0  # a join waits so long for the further syncers; then the learner is told why
SILENT_S = 3.0  # syncers that are started together may be so far apart without a warning
UNATTACHED = "the run has {count} syncers, and this learner has not attached to them"
AWAY = (
    "syncer {index} is away, so nothing is merged and the learners train on alone: {why} Start it "
    "with --shard {index}/{count} and the same --key. If it runs, open its port to this machine, "
    "or give this syncer an address that it can reach (other_shards)."
)


class Upload:
    """Stands for values that a further syncer keeps until this object is garbage.

    So they are freed exactly when a single syncer would free them.
    """

    def __init__(self, report: said.Uploaded, dropped: deque[int]) -> None:
        self.number = report.upload
        self.digest = report.digest
        self._refusal = report.refusal
        self._dropped = dropped

    def __del__(self) -> None:
        if self.number:
            self._dropped.append(self.number)

    def check(self) -> None:
        """Raise PayloadError if that syncer has found the values unusable."""
        if self._refusal is not None:
            raise PayloadError(*self._refusal)


@dataclass(frozen=True, slots=True)
class MergedElsewhere:
    """A merge that a further syncer has done."""

    job: Merge
    result: MergeResult


@dataclass(frozen=True, slots=True)
class ShardLost:
    """This start cannot go on."""

    reason: str


Event = Arrival | Disconnected | Malformed | MergedElsewhere | ShardLost | Warn | said.Signalled


@dataclass(slots=True)
class _Shard:
    """One further syncer."""

    link: Link
    address: str = ""  # while it is linked
    is_ready: bool = False
    unreached: str = ""  # why it is not linked
    trouble: str = ""  # what it has last said of why it is not ready
    tensors_left: int = 0  # of a checkpoint
    dropped: deque[int] = field(default_factory=deque)  # uploads; any thread may add one


@dataclass(slots=True)
class _Visit:
    """One session of a learner, at all syncers."""

    is_here: bool = False  # it has attached at the first syncer
    attached: set[int] = field(default_factory=set)  # the further ones at which it is
    join: Arrival | None = None  # that waits for them
    held_since_s: float = 0.0
    end: Disconnected | None = None  # that waits for their last uploads
    begun: list[Message] = field(default_factory=list)


class Shards:
    """Leads the further syncers through one start. Only the server's thread may call it.

    Args:
        restored: the checkpoint that this start goes on from.
    """

    def __init__(
        self,
        run: RunState,
        channel: SyncerChannel,
        settings: SyncerSettings,
        runtime: SyncerRuntime,
        gathering: Gathering,
        restored: SyncerCheckpoint | None,
    ) -> None:
        self.has_begun = False  # all have been ready
        # the first syncer's own
        self.fragments = StoredFragments(channel, settings.run_dir / "syncer", run.config.part)
        self._run = run
        self._channel = channel
        self._folder = whole_run(settings.run_dir)
        self._gathering = gathering
        self._count = run.config.part[1]
        self._saved_parts: list[str] = restored.state["core"]["parts"] if restored else []
        self._uses_held = restored is not None and restored.state.get("held") is not None
        self._guard: said.GuardHistory = restored.state["guard"] if restored else {}
        self._is_set_up = restored is not None
        self._writing: list[list[str]] = []  # the parts of each checkpoint in flight
        self._merging: defaultdict[int, deque[Merge]] = defaultdict(deque)  # by fragment
        self._visits: dict[str, _Visit] = {}
        self._wire_bytes: OrderedDict[str, dict[int, tuple[int, int]]] = OrderedDict()
        self._told_addresses: tuple[str, ...] = ()  # by the last learner
        self._allowed: dict[bytes, str] = {}
        self._began_s: float | None = None
        self._inbox: deque[FromShard] = deque()
        self._shards: dict[int, _Shard] = {}
        self._connect = partial(runtime.link, keys=settings.keys, deliver=self._deliver)

    def start(self) -> None:
        """Begin to dial."""
        for index in range(1, self._count):
            link = self._connect((index, self._count), partial(self._addresses, index))
            self._shards[index] = _Shard(link)

    def close(self, last: said.End | None) -> None:
        """End the links. Without a `last` order the further syncers wait for the next start."""
        self._gathering.abandon()
        for shard in self._shards.values():
            shard.link.close(last)

    def _deliver(self, event: FromShard) -> None:
        self._inbox.append(event)
        self._channel.wake()

    def _addresses(self, index: int) -> list[str]:
        """Return where a further syncer may listen; called in its link's thread."""
        found = list(self._run.config.other_shards[index - 1 : index])
        with contextlib.suppress(OSError, ValueError):  # it has not started, or is elsewhere
            found.append(str(locate(str(part_folder(self._folder, index, self._count)))))
        return list(dict.fromkeys([*found, *self._told_addresses[index : index + 1]]))

    def _tell_all(self, order: said.Order) -> None:
        for shard in self._shards.values():
            shard.link.send(order)

    # ------------------------------------------------------------------ what happens

    def route(self, events: Iterable[Any], now: float) -> Iterator[Event]:
        """Yield the channel's and the links' events, as a single syncer would see them."""
        reported = [self._inbox.popleft() for _ in range(len(self._inbox))]
        for event in (*events, *reported):
            if isinstance(event, FromShard):
                yield from self._take(event.index, event.event, now)
            elif isinstance(event, Disconnected) and event.session in self._visits:
                self._visits[event.session].end = event
                self._dismiss_everywhere(event.session)
                yield from self._end_if_over(event.session)
            elif isinstance(event, Arrival) and isinstance(event.message, Attach):
                self._visits.setdefault(event.session, _Visit()).is_here = True
                self._told_addresses = event.message.addresses
            elif isinstance(event, Arrival) and isinstance(event.message, Join):
                yield from self._hold(event, event.message, now)
            else:
                yield event
        yield from self._release_joins(now)

    def _hold(self, arrival: Arrival, join: Join, now: float) -> Iterator[Event]:
        visit = self._visits.get(arrival.session)
        if join.asks_slot or (visit is not None and self._is_everywhere(visit)):
            yield arrival
        elif visit is None or not visit.is_here:
            reason = UNATTACHED.format(count=self._count)
            self._channel.send(arrival.session, Refused(number=join.number, reason=reason))
            yield Warn(f"learner {join.learner} is refused: {reason}")
        else:
            visit.held_since_s = visit.held_since_s if visit.join else now
            visit.join = arrival

    def _is_everywhere(self, visit: _Visit) -> bool:
        return self.has_begun and len(visit.attached) == len(self._shards)

    def _release_joins(self, now: float) -> Iterator[Event]:
        for session, visit in list(self._visits.items()):
            arrival = visit.join
            if arrival is None or visit.end is not None:
                continue
            if self._is_everywhere(visit):
                visit.join = None
                yield arrival
            elif now >= visit.held_since_s + HOLD_S:
                visit.join = None
                assert isinstance(arrival.message, Join)
                reason = self.why_not_ready or "one of its addresses leads to another run's syncer"
                refused = Refused(number=arrival.message.number, reason=reason, fatal=False)
                self._channel.send(session, refused)

    def _take(self, index: int, event: Any, now: float) -> Iterator[Event]:
        shard = self._shards[index]
        match event:
            case said.Uploaded(session, header):
                upload = Upload(event, shard.dropped)
                if session in self._visits:  # else its learner has joined anew
                    yield Arrival(session, header, upload, 0)  # type: ignore[arg-type]
            case said.MergeDone(fragment, result, guard):
                self._tell_all(said.Booked(fragment, guard))  # before any order to send it
                self.fragments.heard.append(guard)
                yield MergedElsewhere(self._merging[fragment].popleft(), result)
            case said.Activity(wire_bytes, tensors_left):
                shard.tensors_left = tensors_left
                for session, counts in wire_bytes.items():
                    self._count_bytes(session, index, counts)
            case said.Attached(session):
                self._visits.setdefault(session, _Visit()).attached.add(index)
            case said.Left():
                yield from self._left(index, event)
            case said.PartWritten():
                self._gathering.collect(event, index, shard.link)
            case said.Stranger(peer, reason):
                yield Malformed(peer, reason)
            case said.Caution(text):
                yield Warn(f"syncer {index}: {text}")
            case said.Signalled(reason, is_moving):
                yield said.Signalled(f"{reason} to syncer {index}", is_moving)
            case Unlinked(reason) if self.has_begun:
                yield ShardLost(f"syncer {index} is lost ({shard.trouble or reason})")
            case Unlinked(reason):
                for session in list(self._visits):
                    yield from self._left(index, said.Left(session, reason, [], (0, 0)))
                shard.unreached = "" if shard.address else reason  # the next attempt will tell
                shard.address = ""
                shard.is_ready = False
            case _:
                self._start_up(index, event)

    def _start_up(self, index: int, event: Any) -> None:
        shard = self._shards[index]
        run = self._run
        match event:
            case Linked(address):
                shard.address = address
                shard.unreached = ""
                part = (index, self._count)
                config = run.config.to_dict()
                identity = (run.run_id, run.start.began_ms, __version__)
                shard.link.send(said.Begin(part, *identity, config, self._is_set_up))
                shard.link.send(said.Allow(self._allowed))
                if self._is_set_up:
                    shard.link.send(self._set_up(self._saved_parts[index - 1]))
            case said.LacksPart():
                shard.trouble = ""
                log.info("syncer %d lacks its part of the checkpoint, which is sent", index)
                self._gathering.send_back(self._saved_parts[index - 1], index, shard.link)
            case said.Trouble(reason):
                shard.trouble = reason
            case said.Ready():
                shard.is_ready = True
                shard.trouble = ""
                self.has_begun = all(other.is_ready for other in self._shards.values())

    def _set_up(self, part: str | None = None) -> said.SetUp:
        run = self._run
        assert run.layout is not None
        most_bytes = most_payload_bytes(run.most_elements)
        model = (run.config.to_dict(), run.layout, run.versions, most_bytes)
        return said.SetUp(*model, part, self._uses_held, self._guard)

    def _left(self, index: int, left: said.Left) -> Iterator[Event]:
        visit = self._visits.get(left.session)
        if visit is None or index not in visit.attached:
            return
        self._count_bytes(left.session, index, left.wire_bytes)
        visit.attached.discard(index)
        visit.begun += left.begun
        if not visit.is_here and not visit.attached:
            del self._visits[left.session]
        elif visit.end is None:
            self._channel.end_soon(left.session, f"at syncer {index}: {left.reason}")
        else:
            yield from self._end_if_over(left.session)

    def _end_if_over(self, session: str) -> Iterator[Event]:
        visit = self._visits[session]
        if visit.end is not None and not visit.attached:
            del self._visits[session]
            yield replace(visit.end, begun=(*visit.end.begun, *visit.begun))

    def _dismiss_everywhere(self, session: str) -> None:
        for index in sorted(self._visits[session].attached):
            self._shards[index].link.send(said.Dismiss(session))

    def _count_bytes(self, session: str, index: int, counts: tuple[int, int]) -> None:
        self._wire_bytes.setdefault(session, {})[index] = counts
        self._wire_bytes.move_to_end(session)
        while len(self._wire_bytes) > len(self._visits) + ENDED_KEPT:
            self._wire_bytes.popitem(last=False)

    # ------------------------------------------------------------------ what the core decides

    def admit(self, session: str, learner: str) -> None:
        """Let the further syncers take the uploads of a learner that is being welcomed."""
        if not self._is_set_up:
            self._is_set_up = True
            self._tell_all(self._set_up())
        self._tell_all(said.Admit(session, learner, self.fragments.keeps_versions))

    def dismiss(self, session: str) -> None:
        """End a session at the further syncers, without waiting for its last uploads."""
        if session in self._visits:
            self._dismiss_everywhere(session)
            del self._visits[session]

    def passes_on(self, action: Action) -> bool:
        """Return whether the action is of a further syncer's fragment, and order it if so."""
        if not isinstance(action, SendFragment | Forget | Merge | SetInitial):
            return False
        shard = self._shards.get(syncer_of(action.fragment, self._count))
        if shard is None:
            return False
        match action:
            case SendFragment():
                shard.link.send(said.Deliver(action))
            case Forget(fragment, version):
                shard.link.send(said.ForgetVersions(fragment, version))
            case Merge():
                self._merging[action.fragment].append(action)
                shard.link.send(said.DoMerge.of(action))
            case SetInitial(fragment, upload):
                shard.link.send(said.TakeInitial(upload.number, self._run.versions[fragment]))
        return True

    def merged_here(self, fragment: int, guard: said.GuardHistory) -> None:
        """Tell the further syncers' guards of a merge of the first."""
        self._tell_all(said.Booked(fragment, guard))

    def write(self, job: WriteCheckpoint) -> WriteCheckpoint:
        """Order the parts of a checkpoint, and return the first syncer's job, which names them."""
        parts = self._gathering.expect(job.state, self._count)
        self._writing.append(parts)
        for shard, part in zip(self._shards.values(), parts, strict=True):
            shard.link.send(said.WritePart(part, bool(cut_of(job))))
        return replace(job, state=job.state | {"parts": parts})

    def saved(self, saved: Saved) -> None:
        """Let the further syncers delete all parts but those of the newest checkpoint."""
        parts = saved.job.state.get("parts", [])
        if parts in self._writing:
            self._writing.remove(parts)
        if saved.error is None and not cut_of(saved.job):
            self._saved_parts = parts
        kept = [part for parts in (self._saved_parts, *self._writing) for part in parts]
        self._tell_all(said.KeepParts(kept))

    def review(self, now: float) -> None:
        """Send what has piled up in the server's turn, and keep the problems up to date."""
        if self._channel.allowed_keys() != self._allowed:
            self._allowed = self._channel.allowed_keys()
            self._tell_all(said.Allow(self._allowed))
        if self._began_s is None:
            self._began_s = now
        for index, shard in self._shards.items():
            if shard.dropped:
                uploads = [shard.dropped.popleft() for _ in range(len(shard.dropped))]
                shard.link.send(said.Drop(uploads))
            key = f"syncer {index}"
            # In a new run the first learner may yet tell where it is.
            is_unknown = shard.unreached == NO_ADDRESS and not self._run.history.resumed
            is_overdue = now >= self._began_s + SILENT_S and not is_unknown
            if shard.is_ready:
                self._run.end_problem(key, f"syncer {index} is here, so the run goes on")
            elif (shard.trouble or shard.unreached) and is_overdue:
                self._run.report_problem(key, self._describe(index))
                self._run.notices.warned[key] = self._describe(index)

    # ------------------------------------------------------------------ what operators see

    @property
    def why_not_ready(self) -> str:
        """What keeps the run from going on; "" if nothing does."""
        waiting = [index for index, shard in self._shards.items() if not shard.is_ready]
        return " ".join(map(self._describe, waiting))

    def _describe(self, index: int) -> str:
        shard = self._shards[index]
        if shard.trouble:
            return f"syncer {index} cannot take part: {shard.trouble.rstrip('.')}."
        if shard.unreached:
            why = shard.unreached if shard.unreached.endswith((".", "?")) else f"{shard.unreached}."
            return AWAY.format(index=index, count=self._count, why=why)
        return f"syncer {index} is starting."

    def tensors_left(self) -> int:
        """Return a number that falls as long as the parts of a checkpoint make progress."""
        unwritten = sum(shard.tensors_left for shard in self._shards.values())
        return unwritten - self._gathering.pieces_fetched

    def wire_bytes(self, session: str) -> tuple[int, int]:
        """Return a session's bytes up and down at all syncers. Raises KeyError as the channel."""
        counts = [self._channel.wire_bytes(session), *self._wire_bytes.get(session, {}).values()]
        return sum(up for up, _ in counts), sum(down for _, down in counts)

    def status(self) -> list[dict[str, Any]]:
        """Return a row for each syncer of the run, beginning with the first."""
        states = ["ready"]
        for shard in self._shards.values():
            states.append("ready" if shard.is_ready else "loading" if shard.address else "away")
        addresses = ["", *(shard.address for shard in self._shards.values())]
        versions = self._run.versions
        rows = []
        for index, (state, address) in enumerate(zip(states, addresses, strict=True)):
            own = fragments_of((index, self._count), len(versions))
            merges = sum(versions[fragment][1] for fragment in own)
            rows.append(dict(state=state, address=address, fragments=len(own), merges=merges))
        return rows
