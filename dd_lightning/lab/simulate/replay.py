"""Plays a run again from its tape, in one process, and compares every merge with it.

The tape says who contributed to which round after which step, and when which fragment was applied.
Every gradient, counter, weight and merge is computed anew: the learners are real ones
(`ReplayLife`), whose connection (`ReplayComm`) tells them what the tape has, with the values of a
new Θ (`ReplaySyncer`). On one machine, with one dtype and thread count, the digests are equal bit
for bit; where they are not, the first difference is named.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import lightning.pytorch as pl
from lightning.pytorch.callbacks import Callback
from msgspec import structs
from torch import Tensor

from dd_lightning.experiment.settings.tree import Settings
from dd_lightning.experiment.training.faults.poisoning import Poisoning
from dd_lightning.experiment.training.learner import train
from dd_lightning.lab.simulate.replay_script import (
    CannotReplay,
    LifeScript,
    MergeStep,
    Script,
    TapedApply,
    TapedContribution,
)
from dd_lightning.lab.simulate.replay_syncer import ReplaySyncer
from dd_lightning.lab.simulate.time import Actor, VirtualTime
from dd_lightning.learner.comm import Comm, Delivery
from dd_lightning.learner.inner_state import RATE, InnerState, raw_bytes
from dd_lightning.protocol.actions import MergeResult
from dd_lightning.protocol.donations import StateSource
from dd_lightning.protocol.learner_link import LearnerLink
from dd_lightning.protocol.messages import (
    Applied,
    Closed,
    Contributed,
    Contribution,
    ContributionHeader,
    DataSummary,
    DataVerdict,
    FinishNow,
    Fragment,
    Holding,
    Initial,
    Installed,
    Lease,
    Message,
    Released,
    RoundKey,
    SnapshotPart,
    Staged,
    StateOver,
    TensorInfo,
    Verdict,
    Version,
)
from dd_lightning.transport.payload import PayloadCodec

TURNS = 3  # that a learner may take without coming nearer to what is asked of it
ALL_CHUNKS = 1 << 62
ADDRESS = "tcp://127.0.0.1:1"  # nobody dials it


class Differs(Exception):
    """The replay differs from the run; `where` says in what and from which round on."""

    def __init__(self, what: str, key: RoundKey, fragment: int, learner: str | None = None) -> None:
        super().__init__(what)
        self.where = {
            "epoch": key[0],
            "round": key[1],
            "fragment": fragment,
            "learner": learner,
            "what": what,
        }


# -------------------------------------------------------------------------------------------------
# A learner's connection.


class ReplayComm(Comm):
    """Delivers the syncer's messages in the order and at the steps of the tape.

    The learner parks until the replay has computed what the next message contains.
    """

    def __init__(
        self, life: ReplayLife, link: LearnerLink, tensors: tuple[TensorInfo, ...]
    ) -> None:
        super().__init__(link, tensors, lambda: self._now)  # which connects to nobody
        script = life.script
        self._life, self._script, self._syncer, self._tensors = life, script, life.syncer, tensors
        self._now = 0.0  # moves only when the learner waits and nothing comes
        self._coming = life.step  # the step whose boundary is next
        # what is still to be delivered
        self._joins, self._applies = list(script.joins), list(script.applies)
        self._pulls = sorted([*script.contributions, *script.late], key=lambda taped: taped.step)
        self._models = list(script.models)
        self._orders = self._reloads = 0  # delivered so far
        self._whole: set[tuple[int, Version]] = set()  # what it has just applied at once
        self._reloading: list[TapedApply] | None = None  # fragments still to deliver, once ordered
        self._awaits_state = script.waits_for_state
        self._epoch = script.joins[0].epoch  # of the last join that was answered
        # what the learner is still to do
        self._asked = {taped.key for taped in script.contributions}
        # rounds that its contributions were merged in, or came too late for; all others were lost
        self._merged = frozenset(self._asked)
        self._of_snapshots = {taped.key for taped in script.contributions if taped.first_of_pass}
        self._late = {taped.key for taped in script.late}
        self._apply_steps = {(apply.fragment, apply.version): apply.step for apply in self._applies}
        self._clocks = sorted(script.clocks.items(), key=lambda one: (one[1], one[0].number))
        self._came: dict[int, Version] = {}  # delivered last, by fragment
        self._closed: list[Message] = []  # answers that are still to be delivered
        self._described = self._told_to_finish = self._finishing = self._released = False
        self._idle = 0  # waits in which nothing came, since it last did something
        self._blocked = False  # the next message is not known yet

    # Called by the learner.

    @property
    def codec(self) -> PayloadCodec:
        return self._syncer.codec

    def start(self) -> None:
        """Nothing to connect."""

    def stop(self, timeout_s: float) -> bool:
        return True

    def call(self, command: Callable[..., None], *arguments: Any, **options: Any) -> None:
        """Note what the learner tells its link; nothing is sent."""
        name = command.__name__
        if name == "contribute":
            self._take(arguments[0])
        elif name == "say" and isinstance(arguments[0], Applied):
            self._check_apply(arguments[0])
        elif name == "say" and isinstance(arguments[0], Holding | DataSummary):
            self._answer(arguments[0])
        elif name == "say" and isinstance(arguments[0], Installed):
            self._took_model()
        elif name == "report":
            self._life.come_to(arguments[0].step)
        elif name == "describe":
            self._described = True
        elif name == "finish":
            self._finishing = True

    def next(self, timeout_s: float) -> Delivery | None:
        """The next message of the tape for this boundary."""
        while True:
            self._blocked = False
            if self._closed:
                return self._deliver(self._closed.pop())
            message = self._welcome() or self._reload() or self._fragment() or self._state()
            message = message or self._pull() or self._clock() or self._end()
            if message is not None:
                return message
            if timeout_s <= 0:
                return None
            if not self._blocked and not self._finishing:
                self._now, self._idle = self._now + timeout_s, self._idle + 1
                return None
            self._life.actor.park()

    def has_more_at(self, step: int) -> bool:
        """Under `wait: overlap` a learner may do any number of things while it stands still. What
        it applied after its last step comes when it has finished."""
        if self._syncer.config.algorithm.wait != "overlap" or self._idle > TURNS:
            return False  # what is still missing then is a difference, and is named later
        is_last = step == self._script.last_step
        return (
            not is_last
            and step in (*self._apply_steps.values(), *(model.step for model in self._models))
        ) or any(
            one.key in self._asked and one.step == step and not one.final
            for one in self._script.contributions
        )

    def begin_step(self) -> None:
        """A step begins. Raises Differs where something was to be applied before it."""
        if self._applies and self._applies[0].step <= self._life.step:
            raise self._misapplied(self._applies[0], "in the event log, but is not merged by then")
        self._coming, self._idle = self._life.step + 1, 0

    def _answer(self, question: Holding | DataSummary) -> None:
        """Deal at once all that this life was dealt. A log without hands is of fixed parts."""
        if isinstance(question, DataSummary):
            self._closed += [DataVerdict(0)] * question.asks
        elif question.is_opening:
            own = question.hand.copy()
            own.train_to(own.trained or question.assumed)
            hand = self._script.hands.get(question.deck.name, own)
            self._closed.append(Lease(0, question.deck.name, question.number, hand, [], 0))

    def _take(self, contribution: Contribution) -> None:
        header = contribution.header
        if isinstance(header, Initial):
            self._syncer.take_initial(contribution.values)
        elif header.key in self._asked and self._is_as_taped(header):
            self._asked.remove(header.key)
            self._life.contributions[header.key], self._idle = contribution, 0
        elif header.key in self._late or (
            isinstance(header, Contributed) and header.key not in self._merged
        ):
            self._closed.append(Closed(generation=0, fragment=header.fragment, round=header.key))

    def _is_as_taped(self, header: ContributionHeader | Contributed) -> bool:
        """An upload that nobody has asked for may have the round of a later snapshot."""
        return header.key not in self._of_snapshots or isinstance(header, SnapshotPart)

    def _check_apply(self, applied: Applied) -> None:
        """Compare the step with the tape's: it decides on the parameters of the next one."""
        if applied.reload and self._reloading is not None:
            self._took_model()
        if (applied.fragment, applied.version) in self._whole:
            self._whole.remove((applied.fragment, applied.version))
            return
        step = self._apply_steps.pop((applied.fragment, applied.version), None)
        self._idle = 0
        if step != applied.step:
            raise self._misapplied(applied, f"instead of {step}")

    def _took_model(self) -> None:
        self._whole = {(apply.fragment, apply.version) for apply in self._models.pop(0).applies}
        self._reloading, self._idle = None, 0

    def _misapplied(self, one: TapedApply | Applied, how: str) -> Differs:
        what = f"version {list(one.version)} was applied after step {one.step} {how}"
        key = self._syncer.round_of(one.fragment, one.version)
        return Differs(what, key, one.fragment, self._script.learner)

    # The messages, each None while it is not its time.

    def _welcome(self) -> Delivery | None:
        """The answer to a join.

        It comes after the boundary at which the join was sent, and once the learner has done all
        that the tape has of earlier joins: the answer ends whatever else those had asked for.
        """
        if not self._joins:
            return None
        join = self._joins[0]
        if self._life.step < join.sent_after:
            return None
        earlier = [*self._apply_steps, *((0, model.applies[0].version) for model in self._models)]
        if any(version[0] < join.epoch for _, version in earlier):
            return None
        asked = (one for one in self._script.contributions if one.key in self._asked)
        if any(
            (one.key[0], one.generation) < (join.epoch, join.row["generation"]) for one in asked
        ):
            return None
        welcome = self._syncer.welcome(self._script, join, self._tensors)
        if welcome is None:
            self._blocked = True
            return None
        del self._joins[0]
        self._epoch = join.epoch
        config = self._syncer.config  # but it has no schedule of its own: the tape has the steps
        clock = "run" if config.algorithm.shares_clock else "own"
        algorithm = structs.replace(config.algorithm, wait="never", clock=clock)
        return self._deliver(welcome, structs.replace(config, algorithm=algorithm))

    def _reload(self) -> Delivery | None:
        """All of Θ, reloaded or staged; once the learner has done what came before."""
        if not self._models or self._models[0].step > self._coming:
            return None
        model = self._models[0]
        if self._reloading is None:
            versions = {one.fragment: one.version for one in model.applies}
            work = (one for one in self._script.contributions if one.key in self._asked)
            if max(versions.values())[0] > self._epoch or not all(map(model.precedes, work)):
                return None
            if any(
                version <= versions.get(fragment, version)
                for fragment, version in self._apply_steps
            ):
                return None
            self._reloading = list(model.applies)
            self._orders += 1
            if model.is_reload:
                self._reloads += 1
                order = Verdict(0, 0, 0, 0, "as in the event log", True, self._reloads - 1)
                return self._deliver(order)
        if self._reloading and (found := self._syncer.fragment(self._script, self._reloading[-1])):
            self._reloading.pop()
            message, tensors = found
            if not model.is_reload:
                message = Staged(**structs.asdict(message), order=self._orders)
            return self._deliver(message, tensors)
        self._blocked |= bool(self._reloading)
        return None

    def _fragment(self) -> Delivery | None:
        for index, apply in enumerate(self._applies):
            if apply.step > self._coming or self._reloading is not None:
                break
            if apply.version[0] > self._epoch or self._comes_after_work(apply):
                continue
            if (apply.fragment, self._came.get(apply.fragment)) in self._apply_steps:
                continue  # it would take the place of one that is to be applied before
            found = self._syncer.fragment(self._script, apply)
            if found is None:
                self._blocked = True
                continue
            del self._applies[index]
            self._came[apply.fragment] = apply.version
            return self._deliver(*found)
        return None

    def _comes_after_work(self, apply: TapedApply) -> bool:
        """Whether a contribution at this very step is still to be made of work on an older version:
        the learner stood still, and the new one came after that."""
        return any(
            (taped.fragment, taped.step) == (apply.fragment, apply.step)
            and taped.key in self._asked
            and tuple(taped.row["base_version"]) < apply.version
            for taped in self._script.contributions
        )

    def _state(self) -> Delivery | None:
        """A peer's inner state, or that none comes; after all fragments that came meanwhile."""
        if not self._awaits_state or not self._described or self._blocked:
            return None
        source = self._life.inner_state
        if source is None:
            self._awaits_state = False
            return self._deliver(StateOver(generation=0, transfer=0, reason="as in the event log"))
        chunk, data = source.take()
        self._awaits_state = not source.over
        return self._deliver(chunk, data)

    def _pull(self) -> Delivery | None:
        for index, taped in enumerate(self._pulls):
            if taped.step > self._coming:
                break
            if taped.key[0] > self._epoch or (taped.final and not self._finishing):
                continue
            if any(model.precedes(taped) and not model.is_reload for model in self._models):
                continue
            if taped.first_of_pass:
                return self._freeze(taped)
            del self._pulls[index]
            return self._deliver(self._syncer.pull(taped))
        return None

    def _freeze(self, taped: TapedContribution) -> Delivery | None:
        """The order for a snapshot, once the learner has done what came before."""
        first = (taped.key[0], taped.first_of_pass)
        parts = [one for one in self._pulls if (one.key[0], one.first_of_pass) == first]
        bases = {part.fragment: tuple(part.row["base_version"]) for part in parts}
        if any(version <= bases.get(fragment, (0, 0)) for fragment, version in self._apply_steps):
            return None
        self._pulls = [one for one in self._pulls if one not in parts]
        self._orders += 1
        return self._deliver(self._syncer.freeze(parts, self._orders))

    def _clock(self) -> Delivery | None:
        if self._clocks and self._clocks[0][1] <= self._coming:
            return self._deliver(self._clocks.pop(0)[0])
        return None

    def _end(self) -> Delivery | None:
        finish_at = self._script.told_to_finish_at
        if finish_at is not None and finish_at <= self._coming and not self._told_to_finish:
            self._told_to_finish = True
            return self._deliver(FinishNow(generation=0, reason="as in the event log"))
        if self._finishing and not self._asked and not self._released:
            self._released = True
            return self._deliver(Released(generation=0))
        return None

    def _deliver(self, message: Message, payload: Any = None) -> Delivery:
        if isinstance(message, Fragment):
            self.traffic.came(message, payload)
        return Delivery(message, payload, self._now)


# -------------------------------------------------------------------------------------------------
# A learner.


class ReplayLife(Callback):
    """One process life of a learner: a real `Trainer.fit` in an actor, as far as merges need it.

    Args:
        train: trains the learner, given this object as its callback and as its runtime.
        folder: of its checkpoints.
        inner_state: of a peer, where it begins with that.
    """

    def __init__(
        self,
        script: LifeScript,
        train: Callable[[ReplayLife], None],
        syncer: ReplaySyncer,
        folder: Path,
        inner_state: StateSource | None,
    ) -> None:
        self.script, self.syncer, self.inner_state = script, syncer, inner_state
        self.step = -1  # so many are done; -1: it has not begun to connect
        self.contributions: dict[RoundKey, Contribution] = {}  # for merges to come
        self.saved: set[int] = set()  # steps, as `donated`
        self.donated: dict[int, StateSource] = {}
        self.actor = Actor(f"learner {script.learner}", lambda: train(self), VirtualTime())
        self._allowed = script.joins[0].sent_after  # steps
        self._folder = folder
        self._trainer: pl.Trainer | None = None
        self._comm: ReplayComm
        self._poisons = list(script.poisons)  # still to begin
        self._poisonings: list[Poisoning] = []

    # Called by the replay.

    def go(self, until_step: int) -> None:
        """Let it run until it parks, at most to the end of `until_step`. Raises its error."""
        self._allowed = max(self._allowed, until_step)
        if not self.actor.ended:
            self.actor.go()
        if self.actor.error is not None:
            raise self.actor.error

    def go_until(self, done: Callable[[], bool], until_step: int) -> bool:
        """As `go`, again and again until `done`; False where it comes no nearer to that."""
        turns = 0
        while not done():
            if self.actor.ended or turns == TURNS:
                return False
            before = self.step
            self.go(until_step)
            turns = 0 if self.step != before else turns + 1
        return True

    def contribution(self, key: RoundKey, step: int) -> Contribution | None:
        """What it contributed to a round, after that step; handed out once. None: it did not."""
        self.go_until(lambda: key in self.contributions, step)
        return self.contributions.pop(key, None)

    def has_kept(self, step: int) -> bool:
        """Whether all that later lives go on from is kept of that step."""
        saves, donates = self.script.saves, self.script.donates
        return not (step in saves - self.saved or step in donates - self.donated.keys())

    def checkpoint_file(self, step: int) -> Path:
        """Where its state after `step` is."""
        return self._folder / f"{self.script.incarnation}-{step}.ckpt"

    # Called by its Trainer.

    def setup(self, trainer: pl.Trainer, *_: Any, **__: Any) -> None:
        self._trainer = trainer

    def on_before_optimizer_step(self, *_: Any) -> None:
        """Park before a step that nothing needs yet; not earlier, since the first weights are
        exchanged after the callbacks of the first batch."""
        while self.step >= self._allowed:
            self.actor.park()
        self._comm.begin_step()

    def on_train_batch_end(self, trainer: pl.Trainer, *_: Any) -> None:
        """Repeat the chaos plan's poisons, and keep what the learner's next life goes on from."""
        self._poisonings = [one for one in self._poisonings if one.goes_on()]
        while self._poisons and self.step >= self._poisons[0]["step"]:
            options = self._poisons.pop(0)["options"]
            self._poisonings.append(Poisoning(trainer.lightning_module, **options))
        if self.step in self.script.saves - self.saved:
            trainer.save_checkpoint(self.checkpoint_file(self.step), weights_only=False)
            self.saved.add(self.step)

    # Called by its connection.

    def come_to(self, step: int) -> None:
        """A step is done. Keep the inner state if another learner got it; the step's boundary may
        then wait for that learner."""
        self.step = step
        if step in self.script.donates - self.donated.keys():
            assert self._trainer is not None  # it steps
            entries = InnerState(self._trainer.lightning_module, self._trainer.optimizers).entries()
            copies = [
                (entry, raw_bytes(each.cpu().clone()))
                for entry, each in entries.items()
                if self.script.donates_rates or entry.key != RATE
            ]
            self.donated[step] = StateSource(1, step, copies)
            self.donated[step].allow(ALL_CHUNKS)

    # The runtime that its strategy is given.

    def now(self) -> float:
        return 0.0

    def incarnation(self) -> str:
        return self.script.incarnation

    def make_comm(self, link: LearnerLink, tensors: tuple[TensorInfo, ...]) -> ReplayComm:
        """The comm of this life. The link says nothing: what it would say is on the tape."""
        self.step = self.script.joins[0].sent_after
        self._comm = ReplayComm(self, link, tensors)
        return self._comm


# -------------------------------------------------------------------------------------------------
# The replay.


@dataclass(frozen=True, slots=True)
class Outcome:
    """`first_difference` is None where every merge, and Θ at the end, came out equal. `theta`: at
    the end, by canonical name, buffers too."""

    merges: int
    first_difference: dict[str, Any] | None
    theta: Mapping[str, Tensor]


class Replay:
    """One tape under replay.

    Args:
        settings: of the run, from the tape's configuration.
        folder: for the checkpoints that learners come back from.
    """

    def __init__(self, script: Script, settings: Settings, folder: Path) -> None:
        self.script, self.settings = script, settings
        self._folder = folder
        self._lives: dict[str, ReplayLife] = {}
        self.syncer = ReplaySyncer(script, settings.syncer)

    def play(self) -> Outcome:
        """All merges in order, then Θ.

        Raises:
            CannotReplay: the tape holds something that this version does not replay.
        """
        merges, difference = 0, None
        try:
            first = self._life(next(iter(self.script.lives.values())))
            first.go(0)
            if not self.syncer.has_theta:
                who = first.script.learner
                raise CannotReplay(f"learner {who} did not come as far as its join")
            for step in self.script.course:
                if isinstance(step, MergeStep):
                    self._merge(step)
                    merges += 1
                else:
                    self.syncer.restart(step)
            self.check_end()
        except Differs as found:
            difference = found.where
        finally:
            for life in self._lives.values():
                life.actor.kill()
        theta = self.syncer.theta if self.syncer.has_theta else {}
        return Outcome(merges, difference, theta)

    def _merge(self, step: MergeStep) -> None:
        for learner in step.missing:
            what = "a contributor without a contribution in the event log"
            raise Differs(what, step.key, step.fragment, learner)
        taken = []
        for taped in step.contributions:
            script = self.script.lives[taped.incarnation]
            found = self._life(script).contribution(taped.key, taped.step)
            if found is None:
                self.no_contribution(taped)
                continue
            taken.append(self.syncer.receive(script, found))
            if (
                step.row["reanchor"] and taped.row["weight"]
            ):  # it depends on the learners' histories
                taken[-1] = replace(taken[-1], weight=taped.row["weight"])
            self.check_contribution(taped, taken[-1])
        self.check_merge(step, taken, self.syncer.merge(step, tuple(taken)))

    # What is compared; each raises Differs.

    def check_contribution(self, taped: TapedContribution, found: Contribution) -> None:
        """A contribution must be the tape's."""
        header = found.header
        for name, value in (
            ("base_version", list(header.base)),
            ("steps", header.steps),
            ("tokens", header.tokens),
            ("step", header.step),
            ("digest", header.payload.digest),
        ):
            if taped.row[name] != value:
                what = f"contribution: {name} {value} instead of {taped.row[name]}"
                raise Differs(what, taped.key, taped.fragment, taped.learner)

    def no_contribution(self, taped: TapedContribution) -> None:
        """A learner that contributed on the tape must do so."""
        base = tuple(taped.row["base_version"])
        is_applied = any(
            (apply.fragment, apply.version) == (taped.fragment, base) and apply.step <= taped.step
            for apply in self.script.lives[taped.incarnation].applies
        )
        why = "" if is_applied else f": its base {list(base)} is not applied by then"
        what = f"the learner contributes nothing to this round by its step {taped.step}{why}"
        raise Differs(what, taped.key, taped.fragment, taped.learner)

    def check_merge(
        self, step: MergeStep, taken: Sequence[Contribution], result: MergeResult | None
    ) -> None:
        """A merge must have the tape's weights and result."""
        for one, expected in zip(taken, step.row["weights"], strict=False):
            if one.weight != expected:
                what = f"merge: weight {one.weight} instead of {expected}"
                raise Differs(what, step.key, step.fragment, one.learner)
        digest, expected = result.digest if result is not None else None, step.row["digest"]
        if digest != expected:
            raise Differs(f"merge: digest {digest} instead of {expected}", step.key, step.fragment)

    def check_end(self) -> None:
        """Θ must be the one that the run ended with."""
        expected, syncer = self.script.parameters_sha256, self.syncer
        if expected is not None and (found := syncer.sha256()) != expected:
            key = syncer.made_by[0, syncer.versions[0]]
            raise Differs(f"parameters_sha256 {found} instead of {expected}", key, 0)

    # Learners.

    def _life(self, script: LifeScript) -> ReplayLife:
        """The life, begun; earlier ones of its learner have ended, with their states kept."""
        if script.incarnation in self._lives:
            return self._lives[script.incarnation]
        for earlier in self.script.lives_before(script):
            life = self._life(earlier)
            for step in sorted(earlier.saves | earlier.donates):
                life.go_until(lambda life=life, step=step: life.has_kept(step), step)
            life.actor.kill()
        inner_state = None if script.donor is None else self._inner_state(script)
        life = ReplayLife(script, self._train, self.syncer, self._folder, inner_state)
        self._lives[script.incarnation] = life
        return life

    def _train(self, life: ReplayLife) -> None:
        learner = life.script.learner
        train(
            self.settings.values,
            learner,
            self._folder / learner,
            ADDRESS,
            runtime=life,
            callbacks=[life],
            checkpoint=self._checkpoint_of(life.script),
        )

    def _checkpoint_of(self, script: LifeScript) -> Path | None:
        """The state that it went on from."""
        row = script.joins[0].row
        if row["state_from"] != "checkpoint":
            return None
        for earlier in reversed(self.script.lives_before(script)):
            life = self._lives[earlier.incarnation]
            if row["state_step"] in life.saved:
                return life.checkpoint_file(row["state_step"])
        raise CannotReplay(
            f"learner {script.learner} went on from a checkpoint of step {row['state_step']}, "
            "which no earlier life in the event log has saved"
        )

    def _inner_state(self, script: LifeScript) -> StateSource:
        """What its donor held after the step whose state it gave to this life."""
        donor, step = self._life(self.script.lives[script.donor]), script.joins[0].row["state_step"]
        if not donor.go_until(lambda: donor.has_kept(step), step):
            raise CannotReplay(
                f"learner {script.learner} took its inner optimizer state from learner "
                f"{donor.script.learner}, which did not come to step {step} in this replay"
            )
        return donor.donated[step]
