"""Gives each learner a data slot, which is where it begins in each pass over the data.

A newcomer gets a free slot, or else that of a learner which is gone, or else one beyond the
plan. Slot n + k of a run with n slots has the part of slot k. Dealt data is read once all the same.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterator

from dd_lightning.protocol.messages import Join, SlotGiven
from dd_lightning.protocol.run_state import RunState

MOST_SHARING = 64  # learners beyond the data slots
SILENT_S = 5.0  # a newcomer that has not asked again for so long has left the queue


class DataSlots:
    """Keeps `Arrivals.slots`."""

    def __init__(self, run: RunState) -> None:
        self.run = run
        # The slots of learners that have not joined yet, or only after the syncer's checkpoint.
        known = {*run.arrivals.generations, *run.arrivals.slots.values()}
        logged = {slot: name for name, slot in run.start.slots.items() if not {name, slot} & known}
        self._promised = {name: slot for slot, name in logged.items()}
        self._queue: dict[str, float] = {}  # when each waiting newcomer asked last, by arrival

    def promise(self, session: str, join: Join, now: float) -> None:
        """Tell a learner its data slot before it joins. Others get that slot last.

        While a slot is about to become free there is no answer, and the learner asks again.
        """
        run = self.run
        count = self.run.config.num_data_slots
        slot = run.arrivals.slots.get(join.learner)
        if slot is None:
            self._free_one(range(count), join.learner, now, self._line_up(join, now))
            slot = self._choose(join)
            is_taken = slot >= count or slot in self._promised_to_others(join.learner)
            if is_taken and self.retry_s(now):
                return
            del self._queue[join.learner]
            others = {
                name: promised for name, promised in self._promised.items() if promised != slot
            }
            self._promised = others | {join.learner: slot}
        planned = run.config.learners or 0
        given = SlotGiven(run.run_id, slot % count, count, run.config.seed, planned, run.divides)
        run.say(session, given)

    def give(self, join: Join, now: float) -> bool:
        """Give a learner without a slot its slot. Returns False if there is none for it now."""
        run = self.run
        count = self.run.config.num_data_slots
        self._take_back(join)
        if not _is_reading(join):
            self._free_one(range(count), join.learner, now, self._line_up(join, now))
        slot = self._choose(join)
        if slot >= count and not _is_reading(join):
            self._free_one(range(count, count + MOST_SHARING), join.learner, now)
            slot = self._choose(join)
            is_limited = run.config.algorithm.max_learners is not None
            if is_limited or self.retry_s(now) or slot >= count + MOST_SHARING:
                return False
        run.arrivals.slots[join.learner] = slot
        self._promised.pop(join.learner, None)
        self._queue.pop(join.learner, None)
        # The run may have forgotten this learner, or the other reader may be of an earlier start.
        had_another_reader = (
            slot in run.positions.confirmed
            or join.learner in run.arrivals.generations
            or 0 < join.generation <= run.arrivals.forgotten_generation
        )
        if slot >= count:
            self._say_that_it_shares(join.learner, slot)
        elif _is_reading(join) and had_another_reader:
            run.note(
                f"learner {join.learner} is back after a newcomer has taken its data slot. It goes "
                "on where it was, so batches that both have read may be trained twice"
            )
        return True

    def _say_that_it_shares(self, learner: str, slot: int) -> None:
        run = self.run
        count = run.config.num_data_slots
        cause = "has lost its data slot" if learner in run.arrivals.generations else "was added"
        run.note_once(
            f"learner {learner} {cause}, and all {count} data slots are taken. If the script "
            f"divides its data by `data_slot()`, it repeats that of slot {slot % count}"
        )

    def retry_s(self, now: float) -> float:
        """Return for how long it is worth asking again, since a slot may become free; or 0."""
        config = self.run.config
        holders = [
            learner
            for learner, slot in self.run.arrivals.slots.items()
            if slot < config.num_data_slots
        ]
        holders = [learner for learner in holders if not self._is_kept_for(learner, now)]
        waits = [at_s - now for at_s in map(self._free_from_s, holders) if at_s < math.inf]
        return max(0.0, *waits) + 2 * max(config.timeouts.rejoin, SILENT_S) if waits else 0.0

    def _line_up(self, join: Join, now: float) -> int:
        """Put a newcomer into the queue, and return how many others wait ahead of it."""
        self._queue[join.learner] = now
        self._queue = {name: at_s for name, at_s in self._queue.items() if now < at_s + SILENT_S}
        return list(self._queue).index(join.learner)

    def _free_from_s(self, learner: str) -> float:
        """Return from when on the learner is no longer expected back; never while it is here."""
        run = self.run
        timeouts = self.run.config.timeouts
        if (member := run.members.get(learner)) is None:  # only the checkpoint knows it
            return run.arrivals.first_join_s + (0 if self._is_done(learner) else timeouts.reanchor)
        if member.live:
            return math.inf
        if learner in run.exits.lost_at:
            return run.exits.lost_at[learner] + timeouts.rejoin
        return member.reported_s

    def _is_done(self, learner: str) -> bool:
        return learner in self.run.exits.revoked or learner in self.run.exits.finished

    def _is_kept_for(self, learner: str, now: float) -> bool:
        """Return whether a planned site is expected back, so that a newcomer shares data instead.

        An evicted site needs its slot, and the position in it, to go on where it was.
        """
        run = self.run
        may_share = run.config.algorithm.max_learners is None
        if self._is_done(learner) or not (may_share and learner in run.config.planned):
            return False
        member = run.members.get(learner)
        left_s = run.arrivals.first_join_s if member is None else member.reported_s
        return now < left_s + run.config.timeouts.rejoin

    def _free_one(self, slots: range, newcomer: str, now: float, ahead: int = 0) -> None:
        """If all of these slots are taken, free that of the learner which is gone longest,
        provided that enough are left for the newcomers ahead."""
        run = self.run
        taken = self._promised_to_others(newcomer).union(run.arrivals.slots.values())
        if not taken.issuperset(slots):
            return
        holders = [learner for learner, slot in run.arrivals.slots.items() if slot in slots]
        gone = [learner for learner in holders if self._free_from_s(learner) <= now]
        gone = [learner for learner in gone if not self._is_kept_for(learner, now)]
        if len(gone) > ahead:
            self._release(min(gone, key=self._free_from_s))

    def _take_back(self, join: Join) -> None:
        """Free the slot whose data this learner is already reading, unless its holder is here.

        A restarted syncer may still have the slot under the name of the learner's predecessor.
        """
        is_decided = join.generation > 0  # by an earlier start
        for learner, slot in list(self.run.arrivals.slots.items()):
            if is_decided and slot == join.data_slot and self._free_from_s(learner) < math.inf:
                self._release(learner)

    def _release(self, learner: str) -> None:
        run = self.run
        del run.arrivals.slots[learner]
        generations = run.arrivals.generations
        generations[learner] = generations.pop(learner)  # the latest to be replaced

    def _promised_to_others(self, learner: str) -> set[int]:
        return {slot for name, slot in self._promised.items() if name != learner}

    def _choose(self, join: Join) -> int:
        """Return the slot that was asked for, that of the learner's number or its place in the
        plan, or else a free one, if possible of no planned site."""
        taken = set(self.run.arrivals.slots.values())
        count = self.run.config.num_data_slots
        promised = self._promised_to_others(join.learner)
        if not _is_reading(join):  # it avoids what others were promised, while any slot is left
            for slots in (range(count), range(count, count + MOST_SHARING)):
                if not (taken | promised).issuperset(slots):
                    taken |= promised.intersection(slots)
        wanted = join.data_slot
        if wanted is None:
            wanted = self._promised.get(join.learner)
        if wanted is None and join.learner.isdecimal():
            wanted = int(join.learner)
        planned = self.run.config.planned
        if wanted is None and join.learner in planned:  # a restarted syncer then decides the same
            wanted = planned.index(join.learner)
        spare = range(len(planned), count)
        choices: Iterator[int] = itertools.chain(spare, itertools.count())
        if wanted is not None and 0 <= wanted < count:
            if wanted not in taken:
                return wanted
            # one that trains goes on reading that data, whatever it is told
            if _is_reading(join) or taken.issuperset(range(count)):
                choices = itertools.count(wanted, count)
        return next(slot for slot in choices if slot not in taken)


def _is_reading(join: Join) -> bool:
    """Return whether the process has chosen its data, which it does at its first admission."""
    return join.continues or join.generation > 0
