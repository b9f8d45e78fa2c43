"""One learner's stay in a run, as its training thread sees it: join, load, step, hand in, leave.

Knows nothing of Lightning. Nothing in a step waits for the network, except under `wait: overlap`.
"""

from __future__ import annotations

import contextlib
import itertools
import logging
import os
import warnings
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Any

from torch import Tensor
from torch.optim import Optimizer

from dd_lightning.algorithm import join_rows
from dd_lightning.crash_points import reach
from dd_lightning.errors import OutageError
from dd_lightning.learner.attachment import Attachment
from dd_lightning.learner.checkpoints import STATE_VERSION, rng_states
from dd_lightning.learner.comm import Delivery
from dd_lightning.learner.counting import StepClock
from dd_lightning.learner.errors import CannotTakePart
from dd_lightning.learner.exchange.unsent import save_unsent
from dd_lightning.learner.inner_state import InnerExchange, InnerState
from dd_lightning.learner.state.other_state import OtherState
from dd_lightning.learner.transfers import StateCopies
from dd_lightning.protocol import (
    NOTHING_HELD,
    Checkpointed,
    JoinState,
    LearnerCore,
    SendInitial,
    SyncerConfig,
    Welcome,
)
from dd_lightning.protocol.messages import Remark, SnapshotTaken, TakeSnapshot
from dd_lightning.protocol.saving.saved_steps import SavedStep, are_of_one_step
from dd_lightning.scheduler import UNSENT

log = logging.getLogger(__name__)

SLICE_S = 0.2  # between two looks whether the process was told to stop
OTHERS_S = 0.02  # between two looks at the other syncers, while one is waited for
SAID_AFTER_S, SAID_EVERY_S = 1.0, 30.0  # that this learner waits for the syncer
# settings by which syncers divide a model
DIVIDING = ("fragments", "fragmentation", "buffers", "local_tensors")
NOT_DOWNLOADED = (
    "load_global: the connection to the syncer ended before the global weights had come over this "
    "learner's thin link ({}). `dd-lightning export RUN` reads them from the syncer's checkpoint."
)


class LearnerSession:
    """With one syncer, or with several that each have a part of the model.

    The first one decides for all who hands in the first weights, which data the learner has and
    where its schedule begins. It is joined before the others, and they are loaded before weights
    are handed in to it: so all parts of the first weights are one learner's. Once it has those, the
    others are joined right after it: resumed ones wait only so long for a learner.

    Args:
        first: the syncer, or the first of several.
        others: makes the attachments to the others, once the first has admitted this learner.
            Raises CannotTakePart where their addresses are not known.
        told_to_stop: whether the process got SIGTERM; ends every wait.
    """

    def __init__(
        self,
        first: Attachment,
        others: Callable[[Attachment], list[Attachment]],
        told_to_stop: Callable[[], bool],
    ) -> None:
        self.now = first.comm.now
        self.syncers = [first]  # those that were dialled
        self.clock = StepClock()
        self.copies = StateCopies()  # of parameters and optimizer state: settled before a change
        self.boundary_s: float | None = None  # what the last boundary took, waits not counted
        self.data_position = first.join.data_position  # micro-batches drawn, over all lives
        self.reset_inner = False  # the inner optimizer is to forget its state
        self.theta: dict[str, Tensor] = {}  # the global weights, once finished, if they are known
        self.bound = first.join.bound  # what ends its loop
        self.rate: float | None = None  # the learning rate of its last step
        self._first = first
        self._welcomes: dict[Attachment, Welcome] = {}  # the last of each syncer
        self._rollbacks: set[int | None] = set()  # their number, when all syncers last agreed
        self._others: Callable[[Attachment], list[Attachment]] | None = others
        self._inner: InnerExchange | None = None
        self._told_to_stop = told_to_stop
        self._closed = self._is_out_of_step = False
        self._optimizers: Sequence[Optimizer] | None = None  # from `load` on
        self._fetched: list[tuple[Attachment, int, dict[str, Tensor]]] = []  # until `load`
        # first weights that were asked for before `load`; None from then on
        self._initial_asked: list[tuple[Attachment, Iterable[int]]] | None = []

    # What the first syncer said, and the core for it: there from `open` on.

    @property
    def config(self) -> SyncerConfig:
        return self._first.config

    @property
    def welcome(self) -> Welcome | None:
        return self._first.welcome

    @property
    def core(self) -> LearnerCore:
        return self._first.core

    @property
    def traffic(self) -> dict[str, int]:
        """What has gone to the syncers and come from them, by the names of the monitor."""
        each = [one.comm.traffic for one in self.syncers]
        whole = {name: sum(one.counts[name] for one in each) for name in each[0].counts}
        whole["version_gap"] = sum(one.version_gap for one in self.syncers)
        known = [one.staleness for one in each if one.staleness is not None]
        return whole | {"staleness": max(known)} if known else whole

    @property
    def finish_reason(self) -> str:
        """Why this learner was told to finish, "" if it was not."""
        return next((one.finish_reason for one in self.syncers if one.finish_reason), "")

    @property
    def steps(self) -> int:
        """Inner steps of the schedule that are done, those that it has skipped included."""
        return self.core.step + self._first.start_step

    # ------------------------------------------------------------------ beginning

    def open(self) -> None:
        """Join. Raises CannotTakePart when no syncer was reached in time, or it refused."""
        reach("learner.joining")
        self._first.comm.start()
        self._wait_until_admitted(self._first)
        if self._first.start_step > self._first.join.start_step and not self._first.join.step:
            log.info(
                "the others are at step %d: this learner begins there, and ends with them. "
                "Their weights replace its own",
                self._first.start_step,
            )
        reach("learner.admitted")
        if self.welcome is not None and self.welcome.initialized:
            self._join_others()
        for one in self.syncers:
            one.comm.call(one.link.prepares, True, self.now())

    def fetch(self) -> None:
        """Take over the global weights ahead of `load`, which restores them from a copy."""
        for one in self.syncers:
            one.values.prepare(())
            one.compare_first_weights()
            one.comm.call(one.link.prepares, False, self.now())
        for one in self.syncers:
            self._load(one)
        self._fetched = [
            (one, fragment, one.values.read_whole(fragment))
            for one in self.syncers
            for fragment in range(one.core.num_fragments)
        ]

    def load(self, optimizers: Sequence[Optimizer] = ()) -> None:
        """Right before the first step: hand in the module's weights if the run has none yet, then
        take over the global ones. Raises as `open`.

        Args:
            optimizers: their master copies of the weights change with the module's.
        """
        first, self._optimizers = self._first, optimizers
        for one in self.syncers:
            one.values.prepare(optimizers)
        state = OtherState(lambda: [one.values for one in self.syncers], self.config.algorithm)
        first.other_state = state
        while self._fetched:
            one, fragment, tensors = self._fetched.pop()
            one.values.write(fragment, tensors)
        for one in self.syncers:
            one.resume_saved_weights()
            one.compare_first_weights()
            one.comm.call(one.link.prepares, False, self.now())
        asked, self._initial_asked = self._initial_asked or [], None
        for syncer, fragments in asked:
            if not syncer.has_weights:  # else another learner was ready sooner
                self._send_initial(syncer, fragments)
        self._load(first)
        self._load_others()
        state.start(first.comm.extra, has_own=first.join.state_from == "checkpoint")
        for one in self.syncers:
            one.values.take_buffers_as_they_are()
        reach("learner.loaded")
        self._report()

    def _wait_until_admitted(self, syncer: Attachment) -> None:
        say_at_s = self.now() + SAID_AFTER_S
        while not syncer.is_admitted:
            if self.now() >= say_at_s:
                say_at_s += SAID_EVERY_S
                log.warning("waiting for the syncer at %s", syncer.link.address)
            self._wait_for_delivery(syncer, "joining")

    def _load(self, syncer: Attachment) -> None:
        say_at_s = self.now() + SAID_EVERY_S
        while not syncer.core.loaded:
            if self.now() >= say_at_s:
                say_at_s += SAID_EVERY_S
                came = sum(one.version != NOTHING_HELD for one in syncer.core.fragments)
                text = "waiting for the global weights from %s: %d of %d fragments have come"
                log.info(text, syncer.link.address, came, syncer.core.num_fragments)
            self._wait_for_delivery(syncer, "loading the parameters")
            has_applied = self._boundary()
            if has_applied and not syncer.core.loaded:
                reach("learner.half_loaded")
            elif syncer.is_released and not syncer.core.loaded:  # nothing more will come
                raise InterruptedError(  # as after SIGTERM, since the learner has not crashed
                    f"the run at {syncer.link.address} has ended before this learner had the "
                    "global weights. If the run is resumed, start this learner again"
                )

    def _join_others(self) -> None:
        """Join the other syncers, unless that is done."""
        make, self._others = self._others, None
        if make is None:
            return
        others = make(self._first)
        self.syncers += others
        for one in others:
            one.comm.start()
        for one in others:
            self._wait_until_admitted(one)
            if self._optimizers is not None:
                one.values.prepare(self._optimizers)
        self._check_parts()
        self._check_steps()
        self._check_first_part()

    def _load_others(self) -> None:
        self._join_others()
        for one in self.syncers[1:]:
            one.resume_saved_weights()
            one.compare_first_weights()
        for one in self.syncers[1:]:
            self._load(one)

    def _check_parts(self) -> None:
        """Raises CannotTakePart unless every part of the model has one syncer."""
        first = self._first
        for one in self.syncers[1:]:
            for name in DIVIDING:
                mine = getattr(first.config.algorithm, name)
                its = getattr(one.config.algorithm, name)
                if mine != its:
                    raise CannotTakePart(
                        f"algorithm.{name} is {mine!r} at the syncer at {first.link.address} and "
                        f"{its!r} at that at {one.link.address}: start them with the same settings"
                    )
            if one.welcome.frozen != first.welcome.frozen:  # type: ignore[union-attr]
                raise CannotTakePart(
                    "the syncers have divided the model differently, since different parameters "
                    "were frozen at the learner that each of them met first: start the run anew"
                )
        count = len(self.syncers)
        if any(one.config.part != (number, count) for number, one in enumerate(self.syncers)):
            places = ", ".join(
                f"{one.config.part[0]} of {one.config.part[1]} at {one.link.address}"
                for one in self.syncers
            )
            raise CannotTakePart(
                f"the run has {count} syncers, but this learner was given numbers {places}; give "
                "it the address of each, in their order (DD_SYNCER)"
            )

    def _check_steps(self) -> None:
        """Raise CannotTakePart if the whole run was resumed, but from parts of different steps."""
        said = [one.welcome.resumed_from for one in self.syncers if one.welcome is not None]
        parts = [SavedStep(*one) for one in said if one is not None]
        if len(parts) == len(self.syncers) and not are_of_one_step(parts):
            steps = [one.step for one in parts]
            raise CannotTakePart(
                f"the syncers were resumed from checkpoints that were not saved together (steps "
                f"{steps}). Take them to a common one with `dd-lightning rollback RUN --to-step "
                f"{min(steps)}`, and start the learners again"
            )

    def _check_first_part(self) -> None:
        """Warn if only the first syncer has gone back to a checkpoint.

        The other syncers see such a loss of their own in the learners' steps. The first one does
        not, because it sets those steps.
        """
        first, *others = (one.welcome for one in self.syncers if one.welcome is not None)
        if first.resumed_from is None:
            return
        saved = SavedStep(*first.resumed_from).step
        steps = [one.reached for one in others if one.rollbacks == first.rollbacks]
        if (reached := max(steps, default=0)) > saved + self.config.algorithm.sync_every:
            text = (
                f"the first syncer's part of the model lacks the steps from {saved} to {reached}, "
                "which other parts have. Unless a learner that trained them comes back, repeat "
                f"them for the whole model with `dd-lightning rollback RUN --to-step {saved}`"
            )
            log.warning("%s", text)
            self._first.say(Remark(generation=0, text=text))

    def exchange(self, state: InnerState) -> None:
        """Make the inner optimizer known; wait for another learner's state if one was promised."""
        first = self._first
        inner = self._inner = InnerExchange(state, self.copies, first)
        inner.begin(first.is_donated, self.now())
        while inner.waiting:
            self._wait_for_delivery(first, "waiting for another learner's optimizer state")
            self._boundary()
            inner.tick(self.now())

    # ------------------------------------------------------------------ training

    def step(self, tokens: int, loss: float | None) -> None:
        """The boundary after an inner step: apply what has come, answer what was asked."""
        begun = self.now()
        reach("learner.stepped")
        for one in self.syncers:
            one.core.stepped(tokens)
            one.values.after_step()
        self._other_state.after_step()
        self._take_deliveries()
        self._first.follow_clock()
        self._boundary()
        now = self.now()
        seconds = self.clock.end(now)
        waits = bool(self._overdue(now))
        self._report("waiting" if waits else "training", seconds, loss)
        self.boundary_s = self.now() - begun  # its report goes out with the next one
        if waits:
            self._wait_for_round()
        while self._first.comm.has_more_at(self.core.step):
            self._wait_and_answer(self._first, self.now() + SLICE_S)
        self._give_state()

    def use_optimizers(self, optimizers: Sequence[Optimizer]) -> None:
        """Go on with the optimizers that the loop has put in place of its first ones."""
        for one in self.syncers:
            one.values.use_optimizers(optimizers)

    def _give_state(self) -> None:
        """Between two steps: copy the inner optimizer's state, if another learner needs it."""
        if self._inner is not None:
            self._inner.boundary(self.core.step)

    def _overdue(self, now: float) -> list[Attachment]:
        """Under `wait: overlap`: the syncers whose round is waited for. Not one that is away while
        another is there: that would stop the other's fragments too."""
        there = [one for one in self.syncers if one.link.is_connected] or self.syncers
        return [one for one in there if one.core.must_wait(now)]

    def _wait_for_round(self) -> None:
        """`wait: overlap`; the core bounds it with `timeouts.round`."""
        self.clock.leave_out(self.now())
        while (overdue := self._overdue(self.now())) and not self._may_go:
            deadline = overdue[0].core.wait_deadline or 0.0
            self._keep_nobody_waiting(overdue[0])
            self._wait_and_answer(overdue[0], deadline)
            self._give_state()  # the round may wait for the very learner that asks for it
        for one in self.syncers:
            one.core.answers_early = False
        self.clock.resume(self.now())
        self._report("training")

    def _keep_nobody_waiting(self, awaited: Attachment) -> None:
        """Learners that joined several syncers at different moments may meet their rounds in
        different orders, and each wait for the other. Once it has looked like that, this learner
        answers the other syncers while it waits for one."""
        others = [one.core for one in self.syncers if one is not awaited]
        long_ago_s = self.now() - self.config.timeouts.pull_least
        self._is_out_of_step |= any(core.was_asked_before(long_ago_s) for core in others)
        for core in others:
            core.answers_early = self._is_out_of_step

    def _wait_and_answer(self, syncer: Attachment, deadline: float) -> None:
        """Wait for a message of that syncer, and do what can be done for all."""
        slice_s = SLICE_S if len(self.syncers) == 1 else OTHERS_S
        delivery = self._next(syncer, min(slice_s, max(0.0, deadline - self.now())))
        if delivery is not None:
            self._take(syncer, delivery)
        if delivery is not None or len(self.syncers) > 1:
            self._take_deliveries()
        self._boundary()

    def poll(self, tokens: int = 0) -> None:
        """No optimizer step happened: take in messages, and raise what went wrong in the comm.

        Args:
            tokens: of earlier steps, whose number is known only now.
        """
        self._count(tokens)
        self._take_deliveries()

    def _count(self, tokens: int) -> None:
        for one in self.syncers:
            one.core.counted(tokens)

    def pause(self) -> None:
        """Validation begins: answer what can be answered, then be left out of rosters."""
        if not all(one.is_admitted and one.core.loaded for one in self.syncers):
            return
        self.clock.leave_out(self.now())
        self._take_deliveries()
        self._boundary(unlimited=True)
        self._report("paused")

    def stand_aside(self) -> None:
        """As `pause`, but nothing is exchanged: the module may hold other weights than those it
        trains. No collective, so one rank of a group may call it alone."""
        if all(one.is_admitted and one.core.loaded for one in self.syncers):
            self.clock.leave_out(self.now())
            self._report("paused")

    def resume(self) -> None:
        """Validation is over; training again from the next finished step."""
        self.clock.resume(self.now())

    def swap_theta(self) -> None:
        """The newest Θ into the module, or the learner's own values back. Between two steps."""
        self.copies.settle()
        for one in self.syncers:
            one.swap_theta()

    # ------------------------------------------------------------------ end

    def finish(self, reason: str, withholds: bool = False) -> None:
        """Hand in what no merge has yet; until `timeouts.flush` after the last that left, or after
        the syncer has last said that it has no room for the rest yet. A site then saves its work,
        and waits `timeouts.queue` more.

        Args:
            withholds: the module no longer has the trained weights, so that work is lost.
        """
        reach("learner.finished")
        if withholds:
            for one in self.syncers:
                one.give_up_work()
            self._report()
        else:
            self._other_state.finish()
        for one in self.syncers:
            one.core.finish()
        self._take_deliveries()
        self._boundary()
        said = self._say_finished(reason, [])
        reach("learner.finish_said")
        self._wait_for_release(reason, said, self.config.timeouts.flush)
        if (unsent := os.environ.get(UNSENT)) and not withholds:
            self._keep_until_released(Path(unsent), reason)
        elif not self._may_go:
            warnings.warn(
                f"the syncer did not confirm the last contributions within timeouts.flush = "
                f"{self.config.timeouts.flush:g} s; what was not merged is lost.",
                stacklevel=2,
            )

        if not withholds and all(one.has_final_weights for one in self.syncers):
            for one in self.syncers:
                one.take_final_weights()
            self._other_state.take_final_averages()
        if not all(one.knows_theta for one in self.syncers):
            return
        for one in self.syncers:
            self.theta |= one.theta()
        if not any(one.lacking for one in self.syncers):
            self.theta = self._as_module_has(self.theta)

    def _wait_for_release(
        self,
        reason: str,
        said: list[JoinState],
        patience_s: float,
        on_upload: Callable[[], None] = lambda: None,
    ) -> None:
        """Answer the syncers until they let this learner go, or nothing has left for so long."""
        sent, sent_s = self.traffic["contributions"], self.now()
        while not self._may_go:
            if (count := self.traffic["contributions"]) > sent:
                sent, sent_s = count, self.now()
                on_upload()
            deadline = max(sent_s, *(one.stay_s for one in self.syncers)) + patience_s
            if self.now() >= deadline:
                return
            for one in self.syncers:
                if one.is_released and not one.lacking:  # its run may end meanwhile
                    one.comm.stop(self.config.timeouts.shutdown)
            waits_for = next(one for one in self.syncers if not one.is_released)
            self._wait_and_answer(waits_for, deadline)
            said = self._say_finished(reason, said)

    def _keep_until_released(self, file: Path, reason: str) -> None:
        """Save the work that is not confirmed, and wait on. The file stays only if that is in vain.

        Raises:
            OutageError: the work can be neither handed in nor saved.
        """

        def unconfirmed() -> dict[Attachment, Welcome]:
            return {one: its for one, its in self._welcomes.items() if not one.is_released}

        def discard() -> None:
            file.unlink(missing_ok=True)

        if not unconfirmed():
            return
        if not self._may_go:
            queue_s = self.config.timeouts.queue_s
            log.warning("its last work waits up to %g s for the syncer to return", queue_s)
            with contextlib.suppress(OutageError):  # the syncer may yet come
                save_unsent(file, unconfirmed(), reason)
            self._wait_for_release(reason, [], queue_s, on_upload=discard)
        if not unconfirmed():
            discard()
        elif not file.exists():
            save_unsent(file, unconfirmed(), reason)

    def wait_for_theta(self) -> dict[str, Tensor]:
        """Return the global weights, of which the release has said that some are lacking.

        Raises:
            ConnectionError: they cannot come any more.
        """
        for one in self.syncers:
            while one.lacking:
                has_ended = self._closed or bool(one.comm.failed)
                if (delivery := one.comm.inbox.take()) is not None:
                    one.take(delivery)
                elif has_ended:
                    raise ConnectionError(NOT_DOWNLOADED.format(one.link.last_error or "no error"))
                else:
                    with contextlib.suppress(CannotTakePart):  # the inbox may hold the rest
                        self._wait_for_delivery(one, "waiting for the global weights")
        if not self.theta and not all(one.exact for one in self.syncers):
            return {}
        for one in self.syncers:
            self.theta |= one.exact
        return self._as_module_has(self.theta)

    def _as_module_has(self, parts: dict[str, Tensor]) -> dict[str, Tensor]:
        names: list[str] = []
        for one in self.syncers:
            assert one.welcome is not None  # there are fragments
            names += itertools.chain(*one.welcome.fragments)
        return self._other_state.as_module_has(join_rows(parts, names))

    def _say_finished(self, reason: str, said: list[JoinState]) -> list[JoinState]:
        """Tell the links what this finished learner holds now, unless that was `said` before.
        They state it when they join again."""
        held = [one.core.join_state(self.data_position) for one in self.syncers]
        if held != said:
            for one, its in zip(self.syncers, held, strict=True):
                one.comm.call(one.link.finish, its, reason, self.now())
        return held

    def close(self, reason: str) -> None:
        """Leave: with a reason say goodbye; end the comm, within `timeouts.shutdown`."""
        if self._closed:
            return
        self._closed = True
        for one in self.syncers:
            if reason:
                one.comm.call(one.link.goodbye, reason)
        for one in self.syncers:
            if not one.comm.stop(self.config.timeouts.shutdown):
                log.warning("the comm thread did not end within timeouts.shutdown")

    # ------------------------------------------------------------------ checkpoints

    def state(self) -> dict[str, Any]:
        """Plain values for Lightning's checkpoint."""
        return {
            "version": STATE_VERSION,
            "learner": self._first.join.learner,
            "run_id": "" if self.welcome is None else self.welcome.run_id,
            "incarnation": self._first.join.incarnation,
            "data_position": self.data_position,
            "batch_size": self._first.join.batch_size,
            "rng": rng_states(),
            "unfrozen": self._first.values.unfrozen,
            "start_step": self._first.start_step,
            **self.core.state_dict(),
        }

    def checkpointed(self) -> None:
        """Lightning has written a checkpoint."""
        for one in self.syncers:
            one.say(Checkpointed(0, step=self.core.step, data_position=self.data_position))

    @property
    def cut_is_ordered(self) -> bool:
        """Whether this learner is to record its part of a consistent cut, now or later."""
        return any(one.cuts.order is not None for one in self.syncers)

    @property
    def cut_is_due(self) -> bool:
        """Whether it is to record it now: all syncers have asked for the same, and for now."""
        cuts = {one.due_cut for one in self.syncers}
        return len(cuts) == 1 and "" not in cuts

    def record_cut(self) -> dict[str, Any]:
        """This learner's part of the cut that is due: plain values and tensors. It is that for the
        first syncer, with those for the `others`."""
        first, *others = (one.record_cut() for one in self.syncers)
        return first | {"others": others}

    # ------------------------------------------------------------------ deliveries

    def _wait_for_delivery(self, syncer: Attachment, doing: str) -> None:
        """Wait at most `SLICE_S` for one message; `LearnerLink` bounds the whole wait."""
        if self._told_to_stop():
            raise InterruptedError(f"stopped by a signal while {doing}")
        delivery = self._next(syncer, SLICE_S)
        if delivery is not None:
            self._take(syncer, delivery)

    def _next(self, syncer: Attachment, timeout_s: float) -> Delivery | None:
        """The next message of that syncer; every long wait goes through here in slices."""
        return syncer.next(timeout_s)

    def _take_deliveries(self) -> None:
        for one in self.syncers:
            while (delivery := one.next(0.0)) is not None:
                self._take(one, delivery)

    def _take(self, syncer: Attachment, delivery: Delivery) -> None:
        message = delivery.message
        if isinstance(message, Welcome):
            self._welcomed(syncer, message, delivery.payload)
        elif not syncer.is_admitted or syncer.take(delivery):
            return
        elif isinstance(message, SnapshotTaken):
            for other in self.syncers[1:]:
                other.say(TakeSnapshot(generation=0, step=message.step))
        elif isinstance(message, SendInitial):
            self._send_initial(syncer, message.fragments)
        elif self._inner is not None:
            self._inner.take(message, delivery.payload, self.now())

    def _welcomed(self, syncer: Attachment, welcome: Welcome, config: SyncerConfig) -> None:
        syncer.welcomed(welcome, config)
        self._welcomes[syncer] = welcome
        if syncer is self._first and self._inner is not None:
            self._inner.welcomed(welcome)
        if welcome.send_initial:
            self._send_initial(syncer, range(syncer.core.num_fragments))

    def _send_initial(self, syncer: Attachment, fragments: Iterable[int]) -> None:
        if self._initial_asked is not None:
            self._initial_asked.append((syncer, fragments))
            return
        if syncer is self._first:
            self._load_others()
        syncer.send_initial(fragments)

    # ------------------------------------------------------------------ pieces

    @property
    def _other_state(self) -> OtherState:
        assert self._first.other_state is not None  # made in `load`
        return self._first.other_state

    @property
    def _may_go(self) -> bool:
        return all(one.is_released for one in self.syncers) or self._told_to_stop()

    def _boundary(self, *, unlimited: bool = False) -> bool:
        """Apply what has come and answer what was asked; whether there was any. Where one syncer's
        Θ is loaded anew, all of the model is, and the inner optimizer begins anew."""
        self.copies.settle()
        admitted = [one for one in self.syncers if one.is_admitted]
        if self._awaits_rollback(admitted):
            return False
        reloads = any(one.core.reload_is_due for one in admitted)
        self.reset_inner |= reloads
        sent = 0
        for one in admitted:
            if reloads and not one.core.reload_is_due:
                one.core.fall_back()
            out = one.core.boundary(self.now(), unlimited=unlimited)
            one.hand_over(out)
            sent += len(out)
        return sent > 0

    def _awaits_rollback(self, syncers: Sequence[Attachment]) -> bool:
        """Whether only some parts of the model are back yet. Steps with the others would spoil
        them, so nothing is exchanged until all can be loaded at one boundary."""
        counts = {one.rollbacks for one in syncers} - {None}
        if counts == self._rollbacks or not all(one.core.loaded for one in syncers):
            return False
        if len(counts) > 1 or any(
            one.core.reloading and not one.core.reload_is_due for one in syncers
        ):
            return True
        self._rollbacks = counts
        return False

    def _report(
        self, state: str = "training", seconds: float | None = None, loss: float | None = None
    ) -> None:
        schedule = {"position": self.steps, "bound": self.bound, "rate": self.rate}
        schedule["clock"] = self._first.followed_clock
        for one in self.syncers:
            one.comm.call(
                one.link.report,
                one.core.join_state(self.data_position),
                self.now(),
                state=state,
                step_seconds=seconds,
                seconds_stepping=self.clock.seconds_stepping,
                loss=loss,
                boundary_s=self.boundary_s,
                schedule=schedule,
            )
