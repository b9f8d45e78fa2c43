"""How long the steps of a data-parallel job take in virtual time, and what failures cost it.

A step lasts as long as the slowest member computes, then a ring all-reduce (`Ring`); nobody begins
the next one before. `Course` plays step after step, under the faults that `FaultTimes` hands out,
and `JobTape` writes down what happens. What a failure loses:

- A member is killed (noticed at once: its connections close), or stopped or cut off for longer than
  `timeouts.lease` (noticed then): the step in which that happens is made again from the same
  batches. A shorter stop or cut holds everybody up, and loses nothing.
- Not elastic: everybody stands still until the member is back, and all go on from the last
  checkpoint. Lost is every step since it.
- Elastic: the survivors hold all of the state, so no other step is lost. They stand still for
  `downscale_s`, go on without the member, and stand still for `upscale_s` when it comes back. If
  nobody survives, the first member that is back goes on from the last checkpoint.
- A member that is told to leave has the time to save, as a learner has. So the job loses only that
  step, and stands still as above. A late one delays the start of a job that is not elastic.
- Further failures while the job stands still cost nothing of their own.
"""

from __future__ import annotations

import hashlib
from collections import Counter, deque
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from random import Random
from statistics import fmean
from typing import Any

from msgspec import structs
from torch import Tensor

from dd_lightning.algorithm.grace import quantile
from dd_lightning.errors import SettingError
from dd_lightning.experiment.settings.baseline import DataParallel
from dd_lightning.experiment.settings.chaos import FaultPlan
from dd_lightning.experiment.settings.faults import (
    AWAY,
    BY_PROXY,
    JOIN,
    KINDS,
    LEAVE,
    MOVES,
    SYNCER,
    Fault,
    Fired,
    fault_rows,
    proxy_command,
)
from dd_lightning.experiment.settings.moves import there_at_first
from dd_lightning.experiment.settings.network import WanProfile
from dd_lightning.experiment.settings.tree import Settings
from dd_lightning.lab.network.link import Direction, LinkModel, LinkPath, PathFaults
from dd_lightning.records.tape import TapeWriter
from dd_lightning.stored.event_log import SCHEMA
from dd_lightning.syncer.status import package_versions, without_paths

INFINITY = float("inf")
LEFT = "left"  # why a member is lost that was told to leave
# To each peer on AWS, where NCCL opens the most: NCCL_SOCKET_NTHREADS=2, NCCL_NSOCKS_PERTHREAD=8.
NCCL_CONNECTIONS = 16


# -------------------------------------------------------------------------------------------------
# The all-reduce.
#
# It has 2(M - 1) phases. In each, every member sends one chunk (a 1/M-th) to its right neighbour,
# and goes on once the chunk of its left neighbour is there. Each of these edges is a connection of
# the link model: slow start, windows, loss, jitter and outages count as for a contribution.


@dataclass(frozen=True, slots=True)
class AllReduce:
    """One all-reduce.

    Args:
        ended_s: when the last member has all of the sum.
        sends: (seconds when it was handed over, sender, receiver, bytes), in the order of phases.
    """

    ended_s: float
    sends: tuple[tuple[float, int, int, int], ...] = ()

    def wire(self, before_s: float = INFINITY) -> dict[int, tuple[int, int]]:
        """Bytes (sent, received) by member, of what was handed over before that time."""
        up: Counter[int] = Counter()
        down: Counter[int] = Counter()
        for at_s, sender, receiver, num_bytes in self.sends:
            if at_s < before_s:
                up[sender] += num_bytes
                down[receiver] += num_bytes
        return {member: (up[member], down[member]) for member in up | down}


def chunks(num_elements: int, members: int) -> list[int]:
    """Bytes of the chunks into which the ring cuts a float32 gradient, as equal as can be."""
    edges = [index * num_elements // members for index in range(members + 1)]
    return [4 * (end - begin) for begin, end in pairwise(edges)]


class Ring:
    """All-reduces of the run's members.

    Args:
        profile: without links (`network=none`) an all-reduce takes no time.
    """

    def __init__(self, profile: WanProfile, seed: int) -> None:
        self._profile, self._seed = profile, seed
        # by (sender, receiver): one path, or two by way of the syncer's region
        self._edges: dict[tuple[int, int], list[tuple[LinkPath, PathFaults]]] = {}
        self._commands: list[tuple[float, int, Mapping[str, Any]]] = []
        self._groups = 0

    def order(self, members: Sequence[int]) -> list[int]:
        """Members as they sit in the ring: region by region, so that few edges cross a sea."""
        regions = self._profile.regions
        return sorted(
            members, key=lambda member: (regions.index(self._profile.region_of(member)), member)
        )

    def all_reduce(self, now: float, members: Sequence[int], num_elements: int) -> AllReduce:
        """Sum and hand out the gradients that all `members` have ready at `now`."""
        ring, count = self.order(members), len(members)
        sizes = chunks(num_elements, count)
        if count < 2:
            return AllReduce(now)
        have = [now] * count  # when the member may send the chunk of this phase
        sends = []
        for phase in range(2 * (count - 1)):
            arrived = list(have)
            # in the order of time, as `LinkPath.send` asks for
            for seat in sorted(range(count), key=have.__getitem__):
                right, size = (seat + 1) % count, sizes[(seat - phase) % count]
                sends.append((have[seat], ring[seat], ring[right], size))
                arrives = have[seat]
                for path, _ in self._edge(ring[seat], ring[right]):
                    arrives = path.send(arrives, size)
                arrived[right] = max(have[right], arrives)
            have = arrived
        return AllReduce(max(have), tuple(sends))

    def connect_anew(self) -> None:
        """A new group of members has new connections, which ramp up again."""
        self._edges.clear()
        self._groups += 1

    def disturb(self, now: float, member: int, command: Mapping[str, Any]) -> None:
        """A fault of the network at one member, as `PathFaults.apply` takes it."""
        self._commands.append((now, member, command))
        for pair, edge in self._edges.items():
            for _, faults in edge if member in pair else ():
                faults.apply(command, now)

    def _edge(self, sender: int, receiver: int) -> list[tuple[LinkPath, PathFaults]]:
        pair = (sender, receiver)
        if pair not in self._edges:
            self._edges[pair] = self._connect(*pair)
            for at_s, member, command in self._commands:  # an edge may come with a smaller ring
                for _, faults in self._edges[pair] if member in pair else ():
                    faults.apply(command, at_s)
        return self._edges[pair]

    def _connect(self, sender: int, receiver: int) -> list[tuple[LinkPath, PathFaults]]:
        profile = self._profile
        if not profile.needs_proxy:
            return []
        source, target = profile.region_of(sender), profile.region_of(receiver)
        legs: list[tuple[str, str, Direction]] = [(source, target, "up")]
        is_listed = {(source, target), (target, source)} & profile.links.keys()
        if source != target and profile.links and not is_listed:
            hub = profile.syncer_region  # as homes reach each other by way of the cloud
            legs = [(source, hub, "up"), (target, hub, "down")]
        seed = ((self._seed * 1_000_003 + self._groups) * 1_009 + sender) * 1_009 + receiver
        edge = []
        for region, other, way in legs:  # each edge has machines of its own
            between = structs.replace(
                profile, syncer_region=other, learner_regions=(region,), syncer_mbit_s=None
            )
            faults = PathFaults(between.link(region), region, 0.0, Random(f"{seed}:faults"))
            path = LinkModel(between, seed).path(region, way, faults)
            if (learners_connections := profile.connections or 1) > 1:
                path.widen(NCCL_CONNECTIONS, NCCL_CONNECTIONS / learners_connections)
            edge.append((path, faults))
        return edge


# -------------------------------------------------------------------------------------------------
# The faults of a plan, in virtual time.


class FaultTimes:
    """Hands out a plan's faults in the order of time.

    The clock of a Poisson process stands still while the job does: it fires as often in an hour of
    steps as it does to learners that never wait.

    Args:
        max_steps: of the job.
    """

    def __init__(self, plan: FaultPlan, max_steps: int) -> None:
        self._plan, self._max_steps = plan, max_steps
        self._is_open = False
        self._moves = plan.moves
        # planned ones; joins and leaves wait for no checkpoint
        self._due = [
            (move.at_s, move.fault) for move in self._moves if move.what == move.fault.kind
        ]
        self._waiting: list[Fault] = []  # planned ones, for a member that is away
        self._at_steps = [fault for fault in plan.faults if fault.at_step is not None]
        self._at_steps.sort(key=lambda fault: fault.at_step)
        self._fired: dict[int, Fired] = {}
        self._left_s = 0.0  # in which faults may fire yet
        # the Poisson process, whose times are seconds since it began
        self._drawn: Iterator[tuple[float, Fault]] | None = None
        self._next: tuple[float, Fault] | None = None
        self._begun_s, self._window_s = 0.0, INFINITY
        if plan.settings.not_before == "start":
            self.open(0.0)

    # What the job tells.

    def open(self, now: float) -> None:
        """From now on faults may fire: the first checkpoint is written."""
        if not self._is_open:
            self._is_open = True
            timed = [fault for fault in self._plan.faults if fault.at_s is not None]
            self._due += [
                (max(fault.at_s, now), fault) for fault in timed if fault.kind not in MOVES
            ]

    def stepped(self, now: float, step: int, step_s: float) -> None:
        """The job has done so many steps.

        Args:
            step_s: their mean seconds.
        """
        self._left_s = (self._max_steps - step) * step_s - self._plan.settings.min_left_s
        if not self._is_open:
            return
        while self._at_steps and step >= self._at_steps[0].at_step:
            self._due.append((now, self._at_steps.pop(0)))
        poisson = self._plan.poisson
        if poisson is not None and self._drawn is None and step and self._left_s > 0:
            self._drawn = poisson.draw(poisson.scaled(self._left_s))
            self._next = next(self._drawn)
            self._begun_s = now
            self._window_s = self._left_s if poisson.mean_s is None else INFINITY

    def stood_still(self, seconds: float) -> None:
        """The job did not step for so long."""
        self._begun_s += seconds

    def back(self, members: Sequence[int], now: float) -> None:
        """These take part again: the faults that have waited for them fire now."""
        self._due += [(now, fault) for fault in self._waiting if int(fault.target) in members]
        self._waiting = [fault for fault in self._waiting if int(fault.target) not in members]

    # What the job asks.

    def late_ones(self, count: int) -> dict[int, float]:
        """Return those of so many members that are not there at first, and when they join."""
        first = there_at_first(self._plan.run.learners, self._moves)
        return {member: self.join_s(member) for member in range(count) if str(member) not in first}

    def join_s(self, member: int, after_s: float = -1.0) -> float:
        """Return when the member next joins; infinity if it never does."""
        joins = (move for move in self._moves if (move.what, move.learner) == (JOIN, str(member)))
        return next((move.at_s for move in joins if move.at_s > after_s), INFINITY)

    @property
    def next_s(self) -> float:
        """When the next fault fires; infinity where none is known."""
        return min([self._next_drawn_s, *(at_s for at_s, _ in self._due)])

    def pop(self, away: Collection[int]) -> tuple[float, Fault] | None:
        """The next fault, noted as fired; None where it does not happen.

        Where its target is away, a drawn fault is over with that, and a planned one waits for it.
        """
        at_s, is_late = self.next_s, self._left_s < 0
        if at_s == self._next_drawn_s:
            since_s, fault = self._next
            is_late = is_late or since_s > self._window_s
            self._next = None if is_late else next(self._drawn)
        else:
            first = min(self._due, key=lambda due: due[0])
            self._due.remove(first)
            fault = first[1]
        why = ""
        if is_late:
            why = "too little of the run was left"
        elif fault.target.startswith(SYNCER):
            why = "there is no syncer"
        elif int(fault.target) in away and fault.kind != JOIN:
            if fault.poisson is None:
                self._waiting.append(fault)
                return None
            why = AWAY
        if why:
            self._fired[fault.number] = Fired(fault, None, why)
            return None
        self._fired[fault.number] = Fired(fault, at_s)
        return at_s, fault

    # The end.

    def rows(self, now: float) -> list[dict[str, Any]]:
        """`fault` rows for the tape, earliest first."""
        return fault_rows(self._plan.name, self._plan.faults, self._fired, now)

    def unfired(self) -> list[str]:
        """Planned faults of members that did not fire, in words."""
        fired = {number for number, one in self._fired.items() if one.fired_s is not None}
        missing = [fault for fault in self._plan.faults if fault.number not in fired]
        missing = list(filter(self._plan.must_fire, missing))
        return [fault.describe() for fault in missing if not fault.target.startswith(SYNCER)]

    @property
    def _next_drawn_s(self) -> float:
        return INFINITY if self._next is None else self._begun_s + self._next[0]


# -------------------------------------------------------------------------------------------------
# The tape, in the words of every run.


STATS_EVERY_S = 2.0  # of virtual time, as a syncer writes them
LAST_LOSSES = 20
TRAINING, PAUSED = "training", "paused"


@dataclass(frozen=True, slots=True)
class Step:
    """One step that was made by all of `members`.

    Args:
        number: 1 for the first of the run.
        compute_s: what each needed for its own batches.
        reduce_s: of the all-reduce.
    """

    number: int
    members: tuple[int, ...]
    began_s: float
    ended_s: float
    compute_s: Mapping[int, float]
    reduce_s: float


@dataclass(slots=True)
class MemberCounts:
    """Of one member, over all its processes."""

    generation: int = 0
    incarnation: int = 0
    state: str = ""  # none: it is away, or has made no step yet
    steps: int = 0
    stepping_s: float = 0.0  # of this incarnation, as `odometer`
    odometer: int = 0
    sent: int = 0  # bytes of this generation, as `received`
    received: int = 0
    merged: int = 0  # tokens that are in the parameters
    lost: int = 0
    batches: int = 0
    seconds: list[float] = field(default_factory=list)  # of its steps
    losses: deque[float] = field(default_factory=lambda: deque(maxlen=LAST_LOSSES))

    def begin_incarnation(self) -> None:
        """A new one begins with its next step."""
        self.incarnation += 1
        self.state, self.stepping_s, self.odometer = "", 0.0, 0


class JobTape:
    """Writes the tape of one run.

    Time stepping is what a member computes; waiting for the slowest, the all-reduce and standing
    still are not. A new group of members (after a failure) is a new incarnation of each.
    """

    def __init__(self, writer: TapeWriter, settings: Settings, members: int) -> None:
        experiment = settings.experiment
        self._writer = writer
        self._micro_batches = experiment.trainer["accumulate_grad_batches"]  # per step and member
        self._members = [MemberCounts() for _ in range(members)]
        self._unsafe: list[Mapping[int, int]] = []  # tokens of the steps since the last checkpoint
        self._stats_s = 0.0
        self._stands_for = experiment.simulate.parameters
        writer.write(
            "run",
            0.0,
            schema=SCHEMA,
            config=without_paths(settings.values),
            seed=experiment.seed,
            versions=package_versions(),
        )

    # The run.

    def layout(self, parameters: Mapping[str, Tensor]) -> int:
        """Record what is trained, as one fragment. Return the elements that an all-reduce is
        charged with: those of the large model, if this one stands in for it."""
        elements = int(self._stands_for or sum(one.numel() for one in parameters.values()))
        names = sorted(parameters)
        shapes = [(name, tuple(parameters[name].shape)) for name in names]
        self._writer.write(
            "layout",
            0.0,
            fragments=[names],
            averaged=names,
            elements=[elements],
            fingerprint=hashlib.sha256(repr(shapes).encode()).hexdigest(),
        )
        return elements

    def warn(self, text: str, now: float) -> None:
        self._writer.write("warning", now, text=text)

    def checkpoint(self, now: float, step: int, file: str) -> None:
        """The state of this step is on disk."""
        self._unsafe.clear()
        self._writer.write(
            "checkpoint", now, epoch=0, file=file, step=step, tokens_merged=self.tokens
        )

    @property
    def tokens(self) -> int:
        """Tokens that are in the parameters."""
        return sum(member.merged for member in self._members)

    def end(self, now: float, digest: str | None, status: str, faults: Sequence[Any]) -> None:
        """The rest of the tape, but for evaluations."""
        for index, member in enumerate(self._members):
            if member.state and status == "finished":
                self._state(index, now, "finishing")
            self._stats(index, now)
            if member.state:
                self._row("leave", index, now, cause=status)
            account = {"processed": member.merged + member.lost, "merged": member.merged,
                       "lost": member.lost, "pending": 0}  # fmt: skip
            self._writer.write("ledger", now, learner=str(index), fragments=[account])
        for row in faults:
            self._writer.write("fault", **row)
        self._writer.write("run_end", now, status=status, parameters_sha256=digest, seconds=now)

    # What `Course` tells.

    def joined(self, index: int, now: float, state_from: str, step: int) -> None:
        """A process of this member begins."""
        member = self._members[index]
        member.generation += 1
        member.sent = member.received = 0
        member.begin_incarnation()
        member.steps = step
        self._row(
            "join",
            index,
            now,
            cause="new" if member.generation == 1 else "returned",
            continues=False,
            state_from=state_from,
            state_step=step,
            data_position=member.batches,
            planned=True,
            strategy="DDPStrategy",
            ranks=1,
        )

    def died(self, index: int, now: float, cause: str) -> None:
        """It is known lost."""
        self._stats(index, now)
        self._row("dead", index, now, cause=cause)
        self._members[index].state = ""

    def stands(self, members: Sequence[int], now: float) -> None:
        """These stand still."""
        for index in members:
            if self._members[index].state == TRAINING:
                self._stats(index, now)
                self._state(index, now, PAUSED)

    def goes_on(self, members: Sequence[int]) -> None:
        """And step again, in a new group."""
        for index in members:
            if self._members[index].state:
                self._members[index].begin_incarnation()

    def sent(self, wire: Mapping[int, tuple[int, int]]) -> None:
        """Bytes (sent, received) by member, of an all-reduce that is whole or broken off."""
        for index, (sent, received) in wire.items():
            self._members[index].sent += sent
            self._members[index].received += received

    # Steps.

    def stepped(self, step: Step, tokens: Mapping[int, int], losses: Mapping[int, float]) -> None:
        """All of `step.members` have made it."""
        for index in step.members:
            if self._members[index].state != TRAINING:
                self._state(index, step.began_s, TRAINING, first_step_started_s=step.began_s)
        for index in step.members:
            member = self._members[index]
            member.steps = step.number
            member.stepping_s += step.compute_s[index]
            member.seconds.append(step.compute_s[index])
            member.odometer += tokens[index]
            member.merged += tokens[index]
            member.batches += self._micro_batches
            if index in losses:  # under manual optimization a step need not return one
                member.losses.append(losses[index])
        self._unsafe.append(tokens)
        self._writer.write(
            "all_reduce",
            step.ended_s,
            step=step.number,
            members=[str(index) for index in step.members],
            tokens=[tokens[index] for index in step.members],
            compute_s=max(step.compute_s.values()),
            reduce_s=step.reduce_s,
            loss=fmean(losses.values()) if losses else None,
        )
        if step.ended_s >= self._stats_s + STATS_EVERY_S:
            self.record_members(step)

    def record_members(self, step: Step) -> None:
        """Write each member's loss and bytes after this step, unless that is done."""
        if step.ended_s > self._stats_s:
            self._stats_s = step.ended_s
            for index in step.members:
                self._stats(index, step.ended_s)

    def rewound(self, now: float, step: int) -> None:
        """All go back to the checkpoint of `step`: what was done since is lost."""
        lost: Counter[int] = Counter()
        for tokens in self._unsafe:
            for index, tokens_lost in tokens.items():
                self._members[index].batches -= self._micro_batches
                lost[index] += tokens_lost
        steps_lost = len(self._unsafe)
        self._writer.write("rewind", now, step=step, steps_lost=steps_lost, cause="member lost")
        self._unsafe.clear()
        for index, tokens_lost in sorted(lost.items()):
            self._members[index].merged -= tokens_lost
            self._members[index].lost += tokens_lost
            self._row("lost", index, now, fragment=0, tokens=tokens_lost, cause="rewind")

    # Rows of a member.

    def _row(self, event: str, index: int, now: float, **fields: Any) -> None:
        member = self._members[index]
        incarnation = f"{index}.{member.incarnation}"
        known = {"generation": member.generation, "incarnation": incarnation}
        self._writer.write(event, now, learner=str(index), **known, **fields)

    def _state(self, index: int, now: float, state: str, **fields: Any) -> None:
        self._members[index].state = state
        step = self._members[index].steps
        self._row("state", index, now, state=state, step=step, **fields)

    def _stats(self, index: int, now: float) -> None:
        member = self._members[index]
        if not member.state:
            return
        self._row(
            "learner_stats",
            index,
            now,
            step=member.steps,
            odometer=member.odometer,
            seconds_stepping=member.stepping_s,
            bytes_up=member.sent,
            bytes_down=member.received,
            step_seconds_p50=quantile(member.seconds, 0.5),
            step_seconds_p99=quantile(member.seconds, 0.99),
            loss=fmean(member.losses) if member.losses else None,
        )


# -------------------------------------------------------------------------------------------------
# The course.


class JobLost(Exception):
    """No member holds the state any more: all go on from the last checkpoint, that of `saved`."""


@dataclass(frozen=True, slots=True)
class _Effect:
    """What a fault does: the member stops for a while, or is lost from `lost_s` to `back_s`."""

    at_s: float
    member: int
    stops_s: float = 0.0
    lost_s: float = INFINITY
    back_s: float = INFINITY
    cause: str = ""


@dataclass(slots=True)
class Course:
    """Plays step after step.

    Args:
        durations: of each member's own computation, seconds.
        num_elements: of the gradient, float32.
        lease_s: `timeouts.lease`: who is silent for longer is lost.
        restart_s: `simulate.restart_s`: a killed process needs so long to be back.
    """

    settings: DataParallel
    durations: Sequence[Iterator[float]]
    ring: Ring
    faults: FaultTimes
    tape: JobTape
    num_elements: int
    lease_s: float
    restart_s: float
    now: float = 0.0
    step: int = 0
    saved: int = 0  # step of the last checkpoint
    _away: dict[int, float] = field(default_factory=dict)  # lost members, and when they are back
    _held: dict[int, float] = field(default_factory=dict)  # stopped members, until when
    _slow: dict[int, tuple[float, float]] = field(default_factory=dict)  # until when, factor
    _stepped_s: float = 0.0  # of all steps made
    _made: int = 0

    def __post_init__(self) -> None:
        self._away = self.faults.late_ones(len(self.durations))
        if self._away and not (self.settings.elastic and self.members):  # it cannot begin yet
            self.now = (min if self.settings.elastic else max)(self._away.values())
            self._away = {member: at_s for member, at_s in self._away.items() if at_s > self.now}

    @property
    def members(self) -> tuple[int, ...]:
        return tuple(k for k in range(len(self.durations)) if k not in self._away)

    def begin(self, state_from: str) -> None:
        """The job begins, or begins again from `saved`."""
        self.step = self.saved
        self.ring.connect_anew()
        for member in self.members:
            self.tape.joined(member, self.now, state_from, self.step)
        self.faults.back(self.members, self.now)

    def checkpointed(self) -> None:
        """The state of this step is safe."""
        self.saved = self.step
        self.faults.open(self.now)

    def next_step(self) -> Step:
        """Let time pass until the next step is made.

        Raises:
            JobLost: steps since the last checkpoint are lost.
        """
        self.faults.stepped(self.now, self.step, self._stepped_s / max(1, self._made))
        while True:
            self._take_back()
            if (step := self._attempt()) is not None:
                self.now, self.step = step.ended_s, step.number
                self._stepped_s += step.ended_s - step.began_s
                self._made += 1
                return step

    # One step.

    def _attempt(self) -> Step | None:
        """A step; None where a member was lost in it."""
        began, members = self.now, self.members
        compute = {k: next(self.durations[k]) * self._factor(k) for k in members}
        ready = {k: max(began, self._held.get(k, began)) + compute[k] for k in members}
        while effect := self._next_effect(max(ready.values())):
            if effect.lost_s < INFINITY:
                self._lose(effect)
                return None
            if effect.at_s >= ready[effect.member]:  # it had computed, and waited for the others
                ready[effect.member] = effect.at_s + effect.stops_s
            else:
                ready[effect.member] += effect.stops_s
        start = max(ready.values())
        reduced = self.ring.all_reduce(start, members, self.num_elements)
        ended = reduced.ended_s
        while effect := self._next_effect(ended):  # a cut in an all-reduce acts on the next one
            if effect.lost_s < INFINITY:
                self.tape.sent(reduced.wire(effect.at_s))
                self._lose(effect)
                return None
            ended += effect.stops_s
        self.tape.sent(reduced.wire())
        return Step(self.step + 1, members, began, ended, compute, ended - start)

    def _factor(self, member: int) -> float:
        until_s, factor = self._slow.get(member, (0.0, 1.0))
        return factor if self.now < until_s else 1.0

    def _next_effect(self, before_s: float) -> _Effect | None:
        """Of the next fault before that time that stops somebody."""
        while self.faults.next_s < before_s:
            popped = self.faults.pop(self._away)
            if popped is not None and (effect := self._effect(*popped)) is not None:
                return effect
        return None

    def _effect(self, at_s: float, fault: Fault) -> _Effect | None:
        at_s, member = max(at_s, self.now), int(fault.target)
        if fault.kind == "kill":
            return _Effect(at_s, member, 0.0, at_s, at_s + self.restart_s, "killed")
        if fault.kind == LEAVE:
            back_s = self.faults.join_s(member, after_s=fault.at_s)
            return _Effect(at_s, member, 0.0, at_s, back_s, LEFT)
        if fault.kind == JOIN:  # `_away` has its time
            return None
        if fault.kind == "slow":
            self._slow[member] = (at_s + fault.options["seconds"], fault.options["factor"])
            return None
        seconds = fault.options["seconds"]
        if KINDS[fault.kind].by == BY_PROXY:
            self.ring.disturb(at_s, member, proxy_command(fault))
        if seconds <= self.lease_s or fault.kind in ("bandwidth", "latency"):
            return _Effect(at_s, member, seconds) if fault.kind == "pause" else None
        return _Effect(at_s, member, seconds, at_s + self.lease_s, at_s + seconds, "lease")

    # Losses and returns.

    def _lose(self, effect: _Effect) -> None:
        self.faults.stood_still(effect.lost_s - effect.at_s)
        self.now = effect.lost_s
        self._remove(effect)
        self._reorganize(self.settings.downscale_s, is_saved=effect.cause == LEFT)

    def _reorganize(self, seconds: float, is_saved: bool = False) -> None:
        """Who is left stands still for so long, and goes on in a new group. If nobody is, or if
        nobody may be missing, the job waits, and goes back to its checkpoint if it is unsaved."""
        if self.settings.elastic and self.members:
            self._stand_still(self.now + seconds)
        back = [] if self.settings.elastic and self.members else self._await_members()
        if back and not is_saved:
            raise JobLost
        self.ring.connect_anew()
        self.tape.goes_on(self.members)
        for member in back:
            self.tape.joined(member, self.now, "checkpoint", self.step)
        if back:
            self.faults.back(self.members, self.now)

    def _remove(self, effect: _Effect) -> None:
        self.tape.died(effect.member, effect.lost_s, effect.cause)
        back_s = max(effect.back_s, effect.lost_s)
        if effect.cause == "lease" and not self.settings.elastic:
            back_s += self.restart_s  # its process must begin anew, as all others have
        self._away[effect.member] = back_s

    def _stand_still(self, until: float) -> None:
        """Nobody steps until then; failures meanwhile cost nothing of their own."""
        self.tape.stands(self.members, self.now)
        self.faults.stood_still(until - self.now)
        while effect := self._next_effect(until):
            if effect.lost_s < until:
                self._remove(effect)
            else:
                self._held[effect.member] = effect.at_s + effect.stops_s
        self.now = until

    def _take_back(self) -> None:
        back = [member for member, at_s in self._away.items() if at_s <= self.now]
        if not back:
            return
        self._reorganize(self.settings.upscale_s)
        for member in back:
            if self._away.pop(member, None) is not None:
                self.tape.joined(member, self.now, "peer", self.step)
        self.faults.back(self.members, self.now)

    def _await_members(self) -> list[int]:
        """Wait for the members that are needed, and return those that have come back."""
        while True:
            if self.settings.elastic:
                until = max(self.now, min(self._away.values()))
            else:  # the others' processes must begin anew too
                until = max(self.now + self.restart_s, *self._away.values())
            if until == INFINITY:
                raise SettingError(f"all machines have left for good by {self.now:g} s.")
            self._stand_still(until)
            if self.settings.elastic or max(self._away.values()) <= until:
                break
        back = [member for member, at_s in self._away.items() if at_s <= self.now]
        self._away = {member: at_s for member, at_s in self._away.items() if at_s > self.now}
        return back
