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

from dd_lightning.algorithm.fragments import join_rows
from dd_lightning.crash_points import reach
from dd_lightning.errors import OutageError
from dd_lightning.learner.attachment import Attachment
from dd_lightning.learner.checkpoints import rng_states
from dd_lightning.learner.comm import Delivery
from dd_lightning.learner.counting import StepClock
from dd_lightning.learner.errors import CannotTakePart, DataRefused
from dd_lightning.learner.exchange.unsent import save_unsent
from dd_lightning.learner.inner_state import InnerExchange, InnerState
from dd_lightning.learner.state.other_state import OtherState
from dd_lightning.learner.transfers import StateCopies
from dd_lightning.protocol.config import SyncerConfig
from dd_lightning.protocol.data.leases import Draw
from dd_lightning.protocol.learner_core import NOTHING_HELD, JoinState, LearnerCore
from dd_lightning.protocol.learner_link import ATTACHED
from dd_lightning.protocol.messages import (
    Checkpointed,
    DataVerdict,
    Fragment,
    Lease,
    Message,
    Released,
    SendInitial,
    Welcome,
)
from dd_lightning.scheduler import UNSENT
from dd_lightning.stored.learner_state import STATE_VERSION

log = logging.getLogger(__name__)

SLICE_S = 0.2  # between two looks whether the process was told to stop
SAID_AFTER_S, SAID_EVERY_S = 1.0, 30.0  # that this learner waits for the syncer
NOT_DOWNLOADED = (
    "load_global: the connection to the syncer ended before the global weights had come over this "
    "learner's thin link ({}). `dd-lightning export RUN` reads them from the syncer's checkpoint."
)


class LearnerSession:
    """Takes one learner through a run.

    Args:
        told_to_stop: whether the process got SIGTERM; ends every wait.
    """

    def __init__(self, syncer: Attachment, told_to_stop: Callable[[], bool]) -> None:
        self.now = syncer.comm.now
        self.syncers = [syncer]  # the other ranks of a group have none
        self.clock = StepClock()
        self.copies = StateCopies()  # of parameters and optimizer state: settled before a change
        self.boundary_s: float | None = None  # what the last boundary took, waits not counted
        self.data_position = syncer.join.data_position  # micro-batches drawn, over all lives
        self.draws: dict[str, Draw] = {}  # of the data that the syncer deals, by name
        self.reset_inner = False  # the inner optimizer is to forget its state
        self.theta: dict[str, Tensor] = {}  # the global weights, once finished, if they are known
        self.bound = syncer.join.bound  # what ends its loop
        self.rate: float | None = None  # the learning rate of its last step
        self._syncer = syncer
        self._last_welcome: Welcome | None = None
        self._rollbacks: int | None = None  # their number, as far as the module has followed them
        self._inner: InnerExchange | None = None
        self._told_to_stop = told_to_stop
        self._closed = False
        self._fetched: dict[int, dict[str, Tensor]] = {}  # by fragment, until `load`
        # first weights that were asked for before `load`; None from then on
        self._initial_asked: list[Iterable[int]] | None = []

    # What the syncer said, and the core: there from `open` on.

    @property
    def config(self) -> SyncerConfig:
        return self._syncer.config

    @property
    def welcome(self) -> Welcome | None:
        return self._syncer.welcome

    @property
    def core(self) -> LearnerCore:
        return self._syncer.core

    @property
    def traffic(self) -> dict[str, int]:
        """What has gone to the syncer and come from it, by the names of the monitor."""
        traffic = self._syncer.comm.traffic
        counts = traffic.counts | {"version_gap": self._syncer.version_gap}
        return counts if traffic.staleness is None else counts | {"staleness": traffic.staleness}

    @property
    def finish_reason(self) -> str:
        """Why this learner was told to finish, "" if it was not."""
        return self._syncer.finish_reason

    @property
    def steps(self) -> int:
        """Inner steps of the schedule that are done, those that it has skipped included."""
        return self.core.step + self._syncer.start_step

    # ------------------------------------------------------------------ beginning

    def open(self) -> None:
        """Join. Raises CannotTakePart when no syncer was reached in time, or it refused."""
        syncer = self._syncer
        reach("learner.joining")
        syncer.comm.start()
        self._wait_until_admitted()
        if syncer.start_step > syncer.join.start_step and not syncer.join.step:
            log.info(
                "the others are at step %d: this learner begins there, and ends with them. "
                "Their weights replace its own",
                syncer.start_step,
            )
        reach("learner.admitted")
        syncer.comm.call(syncer.link.prepares, True, self.now())

    def fetch(self) -> None:
        """Take over the global weights ahead of `load`, which restores them from a copy."""
        syncer = self._syncer
        syncer.values.prepare(())
        syncer.compare_first_weights()
        syncer.comm.call(syncer.link.prepares, False, self.now())
        self._load()
        syncer.values.keep_as_run(list(syncer.comm.extra.values()))
        fragments = range(syncer.core.num_fragments)
        self._fetched = {fragment: syncer.values.read_whole(fragment) for fragment in fragments}

    def load(self, optimizers: Sequence[Optimizer] = ()) -> None:
        """Right before the first step: hand in the module's weights if the run has none yet, then
        take over the global ones. Raises as `open`.

        Args:
            optimizers: their master copies of the weights change with the module's.
        """
        syncer = self._syncer
        syncer.values.prepare(optimizers)
        state = syncer.other_state = OtherState(syncer.values, self.config.algorithm)
        while self._fetched:
            syncer.values.write(*self._fetched.popitem())
        syncer.resume_saved_weights()
        syncer.compare_first_weights()
        syncer.comm.call(syncer.link.prepares, False, self.now())
        asked = self._initial_asked or []
        self._initial_asked = None
        for fragments in asked:
            if not syncer.has_weights:  # else another learner was ready sooner
                syncer.send_initial(fragments)
        self._load()
        state.start(syncer.comm.extra, has_own=syncer.join.state_from == "checkpoint")
        syncer.values.take_buffers_as_they_are()
        reach("learner.loaded")
        self._report()

    def _wait_until_admitted(self) -> None:
        say_at_s = self.now() + SAID_AFTER_S
        while not self._syncer.is_admitted:
            if self.now() >= say_at_s:
                say_at_s += SAID_EVERY_S
                log.warning("waiting for the syncer at %s", self._syncer.link.address)
            self._wait_for_delivery("joining")

    def _load(self) -> None:
        syncer = self._syncer
        say_at_s = self.now() + SAID_EVERY_S
        while not syncer.core.loaded:
            if self.now() >= say_at_s:
                say_at_s += SAID_EVERY_S
                came = sum(one.version != NOTHING_HELD for one in syncer.core.fragments)
                text = "waiting for the global weights from %s: %d of %d fragments have come"
                log.info(text, syncer.link.address, came, syncer.core.num_fragments)
            self._wait_for_delivery("loading the parameters")
            has_applied = self._boundary()
            if has_applied and not syncer.core.loaded:
                reach("learner.half_loaded")
            elif syncer.is_released and not syncer.core.loaded:  # nothing more will come
                raise InterruptedError(  # as after SIGTERM, since the learner has not crashed
                    f"the run at {syncer.link.address} has ended before this learner had the "
                    "global weights. If the run is resumed, start this learner again"
                )

    def ask(
        self, question: Message, kind: type, wait_s: float, fits: Callable[[Any], bool] = bool
    ) -> Any:
        """Say something, and return the syncer's answer of this kind; None if it takes too long.

        All else that comes meanwhile is left for the next boundary.
        """
        others = []
        answer = None
        deadline = self.now() + wait_s
        again_s = self.now() + self.config.timeouts.heartbeat
        self._syncer.say(question)
        while answer is None and self.now() < deadline and not self._may_go:
            if self.now() >= again_s:  # it may have met no connection
                again_s = self.now() + self.config.timeouts.heartbeat
                self._syncer.say(question)
            delivery = self._next(SLICE_S / 2)  # a simulation stretches a whole slice
            if delivery is None:
                continue
            if isinstance(delivery.message, kind) and fits(delivery.message):
                answer = delivery.message
                continue
            others.append(delivery)
            if isinstance(delivery.message, Released):
                break
        self._syncer.comm.inbox.put_back.extendleft(reversed(others))
        return answer

    def exchange(self, state: InnerState) -> None:
        """Make the inner optimizer known; wait for another learner's state if one was promised."""
        inner = self._inner = InnerExchange(state, self.copies, self._syncer)
        inner.begin(self._syncer.is_donated, self.now())
        while inner.waiting:
            self._wait_for_delivery("waiting for another learner's optimizer state")
            self._boundary()
            inner.tick(self.now())

    # ------------------------------------------------------------------ training

    def step(self, tokens: int, loss: float | None) -> None:
        """The boundary after an inner step: apply what has come, answer what was asked."""
        begun = self.now()
        reach("learner.stepped")
        self.core.stepped(tokens)
        self._syncer.values.after_step()
        self._other_state.after_step()
        self._take_deliveries()
        self._syncer.follow_clock()
        self._boundary()
        now = self.now()
        seconds = self.clock.end(now)
        waits = self.core.must_wait(now)
        self._report("waiting" if waits else "training", seconds, loss)
        self._ask_for_data(now)
        self.boundary_s = self.now() - begun  # its report goes out with the next one
        if waits:
            self._wait_for_round()
        while self._syncer.comm.has_more_at(self.core.step):
            self._wait_and_answer(self.now() + SLICE_S)
        self._give_state()

    def _ask_for_data(self, now: float) -> None:
        round_trip_s = self._syncer.link.progress.round_trip_s
        for draw in self.draws.values():
            if (holding := draw.due(now, round_trip_s)) is not None:
                self._syncer.say(holding)

    def use_optimizers(self, optimizers: Sequence[Optimizer]) -> None:
        """Go on with the optimizers that the loop has put in place of its first ones."""
        self._syncer.values.use_optimizers(optimizers)

    def _give_state(self) -> None:
        """Between two steps: copy the inner optimizer's state, if another learner needs it."""
        if self._inner is not None:
            self._inner.boundary(self.core.step)

    def _wait_for_round(self) -> None:
        """`wait: overlap`; the core bounds it with `timeouts.round`."""
        self.clock.leave_out(self.now())
        while self.core.must_wait(self.now()) and not self._may_go:
            self._wait_and_answer(self.core.wait_deadline or 0.0)
            self._give_state()  # the round may wait for the very learner that asks for it
        self.clock.resume(self.now())
        self._report("training")

    def _wait_and_answer(self, deadline: float) -> None:
        """Wait for a message, and do what can be done."""
        delivery = self._next(min(SLICE_S, max(0.0, deadline - self.now())))
        if delivery is not None:
            self._take(delivery)
            self._take_deliveries()
        self._boundary()

    def poll(self, tokens: int = 0) -> None:
        """No optimizer step happened: take in messages, and raise what went wrong in the comm.

        Args:
            tokens: of earlier steps, whose number is known only now.
        """
        self.core.counted(tokens)
        self._take_deliveries()

    def pause(self) -> None:
        """Validation begins: answer what can be answered, then be left out of rosters."""
        if not self._is_loaded:
            return
        self.clock.leave_out(self.now())
        self._take_deliveries()
        self._boundary(unlimited=True)
        self._report("paused")

    def stand_aside(self) -> None:
        """As `pause`, but nothing is exchanged: the module may hold other weights than those it
        trains. No collective, so one rank of a group may call it alone."""
        if self._is_loaded:
            self.clock.leave_out(self.now())
            self._report("paused")

    def resume(self) -> None:
        """Validation is over; training again from the next finished step."""
        self.clock.resume(self.now())

    def swap_theta(self) -> None:
        """The newest Θ into the module, or the learner's own values back. Between two steps."""
        self.copies.settle()
        self._syncer.swap_theta()

    # ------------------------------------------------------------------ end

    def finish(self, reason: str, withholds: bool = False) -> None:
        """Hand in what no merge has yet; until `timeouts.flush` after the last that left, or after
        the syncer has last said that it has no room for the rest yet. A site then saves its work,
        and waits `timeouts.queue` more.

        Args:
            withholds: the module no longer has the trained weights, so that work is lost.
        """
        syncer = self._syncer
        reach("learner.finished")
        if withholds:
            self.core.give_up()
            self._report()
        else:
            self._other_state.finish()
        self.core.finish()
        self._take_deliveries()
        self._boundary()
        said = self._say_finished(reason, None)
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

        if not withholds and syncer.has_final_weights:
            syncer.take_final_weights()
            self._other_state.take_final_averages()
        if not syncer.knows_theta:
            return
        self.theta |= syncer.theta()
        if not syncer.lacking:
            self.theta = self._as_module_has(self.theta)

    def _wait_for_release(
        self,
        reason: str,
        said: JoinState | None,
        patience_s: float,
        on_upload: Callable[[], None] = lambda: None,
    ) -> None:
        """Answer the syncer until it lets this learner go, or nothing has left for so long."""
        sent, sent_s = self.traffic["contributions"], self.now()
        while not self._may_go:
            if (count := self.traffic["contributions"]) > sent:
                sent, sent_s = count, self.now()
                on_upload()
            deadline = max(sent_s, self._syncer.stay_s) + patience_s
            if self.now() >= deadline:
                return
            self._wait_and_answer(deadline)
            said = self._say_finished(reason, said)

    def _keep_until_released(self, file: Path, reason: str) -> None:
        """Save the work that is not confirmed, and wait on. The file stays only if that is in vain.

        Raises:
            OutageError: the work can be neither handed in nor saved.
        """

        def save() -> None:
            assert self._last_welcome is not None  # it has trained
            save_unsent(file, self._syncer, self._last_welcome, reason)

        def discard() -> None:
            file.unlink(missing_ok=True)

        if self._syncer.is_released:
            return
        if not self._may_go:
            queue_s = self.config.timeouts.queue_s
            log.warning("its last work waits up to %g s for the syncer to return", queue_s)
            with contextlib.suppress(OutageError):  # the syncer may yet come
                save()
            self._wait_for_release(reason, None, queue_s, on_upload=discard)
        if self._syncer.is_released:
            discard()
        elif not file.exists():
            save()

    def wait_for_theta(self) -> dict[str, Tensor]:
        """Return the global weights, of which the release has said that some are lacking.

        Raises:
            ConnectionError: they cannot come any more.
        """
        syncer = self._syncer
        while syncer.lacking:
            has_ended = self._closed or bool(syncer.comm.failed)
            if (delivery := syncer.comm.inbox.take()) is not None:
                syncer.take(delivery)
            elif has_ended:
                raise ConnectionError(NOT_DOWNLOADED.format(syncer.link.last_error or "no error"))
            else:
                with contextlib.suppress(CannotTakePart):  # the inbox may hold the rest
                    self._wait_for_delivery("waiting for the global weights")
        if not self.theta and not syncer.exact:
            return {}
        self.theta |= syncer.exact
        return self._as_module_has(self.theta)

    def _as_module_has(self, parts: dict[str, Tensor]) -> dict[str, Tensor]:
        assert self.welcome is not None  # there are fragments
        names = list(itertools.chain(*self.welcome.fragments))
        return self._other_state.as_module_has(join_rows(parts, names))

    def _say_finished(self, reason: str, said: JoinState | None) -> JoinState:
        """Tell the link what this finished learner holds now, unless that was `said` before. It
        states that when it joins again."""
        held = self.core.join_state(self.data_position)
        if held != said:
            self._syncer.comm.call(self._syncer.link.finish, held, reason, self.now())
        return held

    def await_uploads(self) -> None:
        """Before a learner leaves at SIGTERM: wait up to `timeouts.shutdown` until the uploads that
        it has begun are merged. Nothing is applied any more, so one rank may call it alone."""
        if self._closed or not self._is_loaded:
            return
        unmerged = {
            index: state.last_sent.header.key
            for index, state in enumerate(self.core.fragments)
            if state.last_sent is not None
            and (state.arrived is None or state.arrived[0].round < state.last_sent.header.key)
        }
        comm = self._syncer.comm
        deadline = self.now() + self.config.timeouts.shutdown
        while unmerged and comm.link.phase == ATTACHED and self.now() < deadline:
            try:
                delivery = comm.next(SLICE_S)
            except (CannotTakePart, RuntimeError):  # the checkpoint must still be written
                return
            message = None if delivery is None else delivery.message
            if isinstance(message, Released | Welcome):
                return
            is_merge = isinstance(message, Fragment) and message.fragment in unmerged
            if is_merge and message.round >= unmerged[message.fragment]:
                del unmerged[message.fragment]

    def close(self, reason: str) -> None:
        """Leave: with a reason say goodbye; end the comm, within `timeouts.shutdown`."""
        if self._closed:
            return
        self._closed = True
        if reason:
            self._syncer.comm.call(self._syncer.link.goodbye, reason)
        if not self._syncer.comm.stop(self.config.timeouts.shutdown):
            log.warning("the comm thread did not end within timeouts.shutdown")

    # ------------------------------------------------------------------ checkpoints

    def state(self) -> dict[str, Any]:
        """Plain values for Lightning's checkpoint."""
        return {
            "version": STATE_VERSION,
            "learner": self._syncer.join.learner,
            "run_id": "" if self.welcome is None else self.welcome.run_id,
            "incarnation": self._syncer.join.incarnation,
            "data_position": self.data_position,
            "batch_size": self._syncer.join.batch_size,
            "rng": rng_states(),
            "unfrozen": self._syncer.values.unfrozen,
            "start_step": self._syncer.start_step,
            **self.core.state_dict(),
        }

    def checkpointed(self) -> None:
        """Lightning has written a checkpoint."""
        self._syncer.say(Checkpointed(0, step=self.core.step, data_position=self.data_position))

    @property
    def cut_is_ordered(self) -> bool:
        """Whether this learner is to record its part of a consistent cut, now or later."""
        return self._syncer.cuts.order is not None

    @property
    def cut_is_due(self) -> bool:
        """Whether it is to record it now."""
        return bool(self._syncer.due_cut)

    def record_cut(self) -> dict[str, Any]:
        """This learner's part of the cut that is due: plain values and tensors."""
        return self._syncer.record_cut()

    # ------------------------------------------------------------------ deliveries

    def _wait_for_delivery(self, doing: str) -> None:
        """Wait at most `SLICE_S` for one message; `LearnerLink` bounds the whole wait."""
        if self._told_to_stop():
            raise InterruptedError(f"stopped by a signal while {doing}")
        delivery = self._next(SLICE_S)
        if delivery is not None:
            self._take(delivery)

    def _next(self, timeout_s: float) -> Delivery | None:
        """The next message; every long wait goes through here in slices."""
        return self._syncer.next(timeout_s)

    def _take_deliveries(self) -> None:
        while (delivery := self._syncer.next(0.0)) is not None:
            self._take(delivery)

    def _take(self, delivery: Delivery) -> None:
        message = delivery.message
        if isinstance(message, Welcome):
            self._welcomed(message, delivery.payload)
        elif not self._syncer.is_admitted or self._syncer.take(delivery):
            return
        elif isinstance(message, Lease):
            if message.deck in self.draws and self.draws[message.deck].is_answer(message):
                self._leased(message)
        elif isinstance(message, DataVerdict):
            if message.refusal:
                raise DataRefused(message.refusal)
        elif isinstance(message, SendInitial):
            self._send_initial(message.fragments)
        elif self._inner is not None:
            self._inner.take(message, delivery.payload, self.now())

    def _leased(self, lease: Lease) -> None:
        self.draws[lease.deck].take(lease)

    def _welcomed(self, welcome: Welcome, config: SyncerConfig) -> None:
        self._syncer.welcomed(welcome, config)
        self._last_welcome = welcome
        for draw in self.draws.values():
            self._syncer.say(draw.rejoined(self.now()))
        if self._inner is not None:
            self._inner.welcomed(welcome)
        if welcome.send_initial:
            self._send_initial(range(self.core.num_fragments))

    def _send_initial(self, fragments: Iterable[int]) -> None:
        if self._initial_asked is None:
            self._syncer.send_initial(fragments)
        else:
            self._initial_asked.append(fragments)

    # ------------------------------------------------------------------ pieces

    @property
    def _other_state(self) -> OtherState:
        assert self._syncer.other_state is not None  # made in `load`
        return self._syncer.other_state

    @property
    def _is_loaded(self) -> bool:
        return self._syncer.is_admitted and self.core.loaded

    @property
    def _may_go(self) -> bool:
        return self._syncer.is_released or self._told_to_stop()

    def _boundary(self, *, unlimited: bool = False) -> bool:
        """Apply what has come and answer what was asked; whether there was any. Where Θ is loaded
        anew, the inner optimizer begins anew."""
        self.copies.settle()
        if not self._syncer.is_admitted or self._awaits_rollback():
            return False
        self.reset_inner |= self.core.reload_is_due
        out = self.core.boundary(self.now(), unlimited=unlimited)
        self._syncer.hand_over(out)
        return bool(out)

    def _awaits_rollback(self) -> bool:
        """Whether only some fragments are back yet. Nothing is exchanged until all can be loaded
        at one boundary."""
        if self._syncer.rollbacks == self._rollbacks or not self.core.loaded:
            return False
        if self.core.reloading and not self.core.reload_is_due:
            return True
        self._rollbacks = self._syncer.rollbacks
        return False

    def _report(
        self, state: str = "training", seconds: float | None = None, loss: float | None = None
    ) -> None:
        schedule = {"position": self.steps, "bound": self.bound, "rate": self.rate}
        moving = (draw for draw in self.draws.values() if draw.is_moving)
        schedule["trained"] = {draw.deck.name: draw.hand.trained for draw in moving}
        schedule["clock"] = self._syncer.followed_clock
        if self._syncer.max_steps != self._syncer.join.max_steps:
            schedule["max_steps"] = self._syncer.max_steps
        self._syncer.comm.call(
            self._syncer.link.report,
            self.core.join_state(self.data_position),
            self.now(),
            state=state,
            step_seconds=seconds,
            seconds_stepping=self.clock.seconds_stepping,
            loss=loss,
            boundary_s=self.boundary_s,
            schedule=schedule,
        )
