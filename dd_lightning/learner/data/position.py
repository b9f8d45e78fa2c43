"""A learner's position in its data, and going on from there after a restart.

The position counts batches, and every pass over a loader begins at a multiple of the loader's
length. So the one number that the syncer keeps names a pass and a batch in it. If the loop shows
that it needs whole passes, the position stays at the beginning of one, and no restart shortens it.
"""

from __future__ import annotations

import functools
import math
import weakref
from collections.abc import Callable, Iterator, Mapping
from dataclasses import asdict, dataclass, field
from typing import Any

import torch

from dd_lightning.learner.checkpoints import host_rng_states
from dd_lightning.learner.checks.guard import guarded
from dd_lightning.learner.data import passes, seeking, watched
from dd_lightning.learner.data.passes import Batches, Pass, Place, Stream
from dd_lightning.learner.data.seeking import Mark, States
from dd_lightning.learner.loaders import length_of, parts_of

MOST_PARTS = 8  # samplers and nested data sets of a loader
# An integer attribute with one of these words in its name is no offset into the data.
NO_PLACES = ("epoch", "seed", "rank", "replicas", "batch_size", "num_samples", "total_size")
MOST_UNTRAINED = 256  # batches that a loop may prefetch before it trains on any


@dataclass
class Loader:
    """What a checkpoint says of the training loader. A value of 0 is unknown."""

    length: int = 0
    batch_size: int = 0  # of all ranks together
    batches_per_step: int = 0
    was_moved: bool = False  # by a restart, so the loop's own count no longer gives its place
    salted_at: int = 0  # the step that is mixed into its seeds
    counters: dict[str, int] = field(default_factory=dict)  # `counters_of` it, when it was new
    needs_whole_passes: bool = False  # see `DataPosition._is_irregular`


@dataclass
class Restart:
    """What a learner knows of its earlier processes.

    Attributes:
        saved: the position in its checkpoint, or 0.
        position: the furthest position that it or the syncer knows.
        is_in_todays_batches: both are converted already, if the batch size has changed.
        steps: its own steps in the checkpoint, and the run's step at which it goes on.
        restore_first_process: sets the global generators as its first process had them.
    """

    saved: int
    position: int
    has_checkpoint: bool
    has_random_states: bool
    is_in_todays_batches: bool
    mark: Mark | None
    restore_first_process: Callable[[], None]
    steps: tuple[int, ...] = ()


def has_state(loader: Any) -> bool:
    """Return whether a loader or one of its samplers can save its place."""
    return any(hasattr(part, "load_state_dict") for part in parts_of(watched.base_of(loader)))


def counters_of(loader: Any) -> dict[str, int]:
    """Return the integer attributes of a loader's samplers and data sets, such as an offset."""
    parts = list(parts_of(loader))[1:]
    dataset = loader.dataset
    while dataset is not None and len(parts) < MOST_PARTS:
        parts.append(dataset)
        dataset = getattr(dataset, "__dict__", {}).get("dataset")
    return {
        f"{type(part).__name__}.{name}": value
        for part in parts
        for name, value in getattr(part, "__dict__", {}).items()
        if type(value) is int and not any(word in name for word in NO_PLACES)
    }


class DataPosition:
    """Follows the passes over a learner's training loader, and resumes the interrupted one.

    Args:
        is_trainers: a Trainer draws the batches, so every loader is for training, and no script
            skips batches by hand.
        trained: returns a count that rises whenever the loop trains on a batch.

    Attributes:
        position: the position after the last batch that was trained on.
        has_gone_on: a loader has begun where an earlier process had stopped.
        is_left_to_script: the script keeps its own place in the data.
        limit: the batches after which the loop ends a pass, if it does not read the whole loader.
    """

    def __init__(self, is_trainers: bool = False, trained: Callable[[], int] = lambda: 0) -> None:
        self.position = 0
        self.loader = Loader()
        self.has_gone_on = False
        self.is_left_to_script = False
        self.limit = math.inf
        self._is_trainers = is_trainers
        self._trained = trained
        self._earlier: Restart | None = None
        self._restart: Restart | None = None  # the same, until the first batch is trained on
        self._target: Place | None = None  # if the loop has chosen another than `_restart` names
        self._ranks = 1
        self._longest = 0
        # By loader: its batches read ahead, its latest pass, its random stream, the mark of its
        # first pass, and its counters when it was new.
        self._ahead: weakref.WeakKeyDictionary[Any, int] = weakref.WeakKeyDictionary()
        self._begun: weakref.WeakKeyDictionary[Any, Pass | None] = weakref.WeakKeyDictionary()
        self._streams: weakref.WeakKeyDictionary[Any, Stream] = weakref.WeakKeyDictionary()
        self._origins: weakref.WeakKeyDictionary[Any, Mark] = weakref.WeakKeyDictionary()
        self._counters: weakref.WeakKeyDictionary[Any, dict[str, int]] = weakref.WeakKeyDictionary()
        self._tried: weakref.WeakSet[Any] = weakref.WeakSet()
        self._read: dict[Pass, None] = {}  # the passes that were read since the last trained batch
        self._current: Pass | None = None  # that of the last trained batch
        self._in_training: list[Pass] = []  # it, and the passes that the loop reads beside it
        self._step_began: int | None = None

    def __reduce__(self) -> tuple[Any, ...]:
        """A copy watches no loader: the weak references to them cannot be pickled."""
        return type(self), (), {"position": self.position, "loader": self.loader}

    def begin(self, position: int, saved: Mapping[str, Any], restart: Restart | None) -> None:
        """Begin at a position. `saved` is `state()` of the learner's checkpoint."""
        self.position = position
        self.loader = Loader(**saved)
        self._earlier = restart
        self._restart = None if self.loader.needs_whole_passes else restart

    def state(self) -> dict[str, Any]:
        """Return plain values for the learner's checkpoint."""
        return asdict(self.loader)

    @property
    def mark(self) -> Mark | None:
        """What a checkpoint needs, besides the position, to draw the present order again."""
        if self._current is None:
            return None if self._restart is None else self._restart.mark
        return self._current.mark

    @property
    def was_read(self) -> bool:
        """Whether a batch of a watched loader was trained on."""
        return self._current is not None

    @property
    def skipped_in_pass(self) -> int:
        """The batches that a restart has left out of the present pass."""
        return 0 if self._current is None else self._current.start.offset

    def close(self) -> None:
        """Let go of the loaders."""
        watched.release(self)

    # ------------------------------------------------------------------ loaders

    def take(self, loader: Any, ranks: int) -> None:
        """Watch a loader, if it has a length and the script does not skip its first batches."""
        if self._earlier is not None and self._earlier.has_checkpoint and has_state(loader):
            self.leave_to_script()
        if any(getattr(part, "skip_batches", 0) for part in parts_of(loader)):  # accelerate's
            self.leave_to_script()
        elif watched.can_watch(loader):
            base = watched.base_of(loader)
            watched.watch(base, self)
            self._ahead[base] = 0 if base is loader else 1
            self._ranks = ranks
            self._counters.setdefault(base, counters_of(base))
            self.expect(loader)

    def expect(self, loader: Any) -> None:
        """Note a loader that the script has. The longest is taken to be for training."""
        self._longest = max(self._longest, length_of(loader))

    def leave_to_script(self) -> None:
        """Resume nothing, because the script keeps its own place."""
        self.is_left_to_script = True
        self._restart = None

    def places(self, loader: Any) -> tuple[Place, Place] | None:
        """Return the checkpoint's place in a loader, and the place at which the loader goes on.

        The result is None if the loader is not to be resumed.
        """
        base = watched.base_of(loader)
        restart = self._restart
        if restart is None or base not in self._ahead:
            return None
        length = length_of(base)
        if not self._is_trainers and length < self._longest and length != self.loader.length:
            return None
        before = self.loader.length or length
        scale = 1.0  # today's batches for one of the checkpoint's
        size = self._batch_size(base)
        if size and self.loader.batch_size:
            scale = self.loader.batch_size / size
        expected = round(before * scale)
        if restart.is_in_todays_batches and scale != 1:
            before = length
            scale = 1.0

        def place_of(position: int) -> Place:
            number, offset = divmod(position, before)
            return Place(number, round(offset * scale)).within(length)

        saved = place_of(restart.saved)
        known = place_of(restart.position)
        if base not in self._tried:  # find out once whether the script has skipped batches itself
            self._tried.add(base)
            missing = expected - length + guarded("the sampler", 0, seeking.missing_batches, base)
            # A sampler that groups samples by their size may also miss its length, but not by much.
            offset = restart.saved % before * scale or known.offset
            is_shortened = offset and missing >= offset / 2
            if is_shortened or self._has_moved_a_counter(base, restart):
                self.leave_to_script()
                return None
        return saved, self._target or known

    def _has_moved_a_counter(self, loader: Any, restart: Restart) -> bool:
        """Return whether the script has made a counter grow in proportion to its progress."""
        now = counters_of(loader)
        growths = [now.get(name, first) - first for name, first in self.loader.counters.items()]
        units = [unit for unit in (restart.saved, *restart.steps) if unit]
        return any(growth > 0 and growth % unit == 0 for growth in growths for unit in units)

    def go_on_at(self, place: Place) -> None:
        """Resume at this place, because the loop ends its passes before the loader does."""
        self._target = place

    def _batch_size(self, loader: Any) -> int:
        sizes = (getattr(part, "batch_size", None) for part in parts_of(loader))
        return next((size for size in sizes if isinstance(size, int)), 0) * self._ranks

    # ------------------------------------------------------------------ passes

    def batches(self, loader: Any, begin: watched.Begin) -> Iterator[Any]:
        """Begin a pass over a watched loader."""
        if not torch.is_grad_enabled():  # a validation
            self._begun[loader] = None
            return begin()
        last = self._begun.get(loader)
        was_empty = last is not None and last.is_exhausted and not last.read
        if last is not None and last.saved is not None and was_empty:
            self.go_on_at(Place(last.start.number + 1, 0))  # it was shorter than its length
        length = length_of(loader)
        current = self._begun[loader] = Pass(Place(self._next_number(length), 0), length)
        current.ahead = self._ahead[loader]
        current.batch_size = self._batch_size(loader)
        current.counters = self._counters[loader]
        instead = None
        places = self._start_in(loader)
        if places is not None:
            current.saved, current.start = places
            if not self._is_trainers:
                instead = functools.partial(self._after_skipping, begin, self._trained())
        return Batches(_begun(begin, current), current, self._read.setdefault, instead)

    def _start_in(self, loader: Any) -> tuple[Place, Place] | None:
        """Return `places`. A shorter one of a Trainer's loaders is read in cycles."""
        length = length_of(loader)
        if not self._is_trainers or length == self._longest or loader not in self._ahead:
            return self.places(loader)
        longest = next((other for other in self._ahead if length_of(other) == self._longest), None)
        found = self.places(loader if longest is None else longest)
        if found is None:
            return None
        saved, (number, offset) = found
        return saved, Place(number, offset % length)

    def _next_number(self, length: int) -> int:
        """Return the number of the first pass that has not begun."""
        after_position = -(-self.position // length)
        finished = (read for read in self._read if read.is_exhausted and read.length == length)
        return max([after_position, *(read.start.number + 1 for read in finished)])

    def indices(self, loader: Any, sampler: Any) -> Iterator[Any]:
        """Return the indices of the pass that was begun last."""
        current = self._begun.get(loader)
        if current is None:
            return iter(sampler)
        if current.saved is not None and self._earlier is not None:
            return self._resumed(loader, sampler, current, self._earlier)
        if self.has_gone_on and current.length == self.loader.length:
            return self._streams.setdefault(loader, Stream()).later(loader, sampler, current)
        return passes.as_they_come(loader, sampler, current)

    def _resumed(self, loader: Any, sampler: Any, current: Pass, restart: Restart) -> Iterator[Any]:
        if loader not in self._origins:  # the loader's own generators are still as they were seeded
            origin = seeking.mark_of(loader, 0)
            self._origins[loader] = Mark(**{**origin, "host": _at_first_order(loader, restart)})
        mark = restart.mark or self._origins[loader]
        is_at_checkpoint = restart.position == restart.saved or current.start == current.saved
        is_exact = restart.has_random_states and is_at_checkpoint
        stream = self._streams.setdefault(loader, Stream())
        yield from stream.resumed(loader, sampler, current, mark, is_exact)

    def _after_skipping(
        self, begin: watched.Begin, trained: int, current: Pass
    ) -> Iterator[Any] | None:
        """Return the pass as the script counts it, if it discards batches or keeps them all."""
        saved = current.saved
        if saved is None or self._restart is None or self._trained() != trained:
            return None
        number, offset = current.start
        if offset and not current.read and passes.is_replayed(current):
            current.start = Place(number, 0)
            return _begun(begin, current)
        discarded = current.read - current.ahead
        is_at_end = offset + current.read == current.length
        enough = min(saved.offset or offset, MOST_UNTRAINED)
        has_discarded_rest = offset > 0 and is_at_end and discarded > 0
        if not (0 < enough <= discarded or has_discarded_rest):
            return None
        current.start = Place(saved.number if saved.offset else number, current.read)
        current.read = 0
        return _begun(begin, current)

    # ------------------------------------------------------------------ training

    def saw(self) -> None:
        """Count a batch that was trained on."""
        read = list(self._read)
        self._read.clear()
        self._restart = None
        is_open = self._current is not None and self._current.is_open
        # A pass that was read and dropped meanwhile is a validation, or a look at one batch.
        trained = [candidate for candidate in read if candidate.is_open]
        if not trained and not is_open:
            trained = read
        if trained:
            current = max(reversed(trained), key=lambda candidate: candidate.length)
            if current is not self._current and self._is_irregular(current, read):
                self._hold_position(current)
            self._current = current
            self._in_training = trained
            self.has_gone_on |= any(candidate.saved is not None for candidate in read)
            self.loader.length = self._current.length
            self.loader.batch_size = self._current.batch_size
            self.loader.was_moved |= self.has_gone_on
            self.loader.counters = self.loader.counters or self._current.counters
        if self._current is None:
            self.position += 1
        elif not self.loader.needs_whole_passes:
            # A loop that reads ahead trains on its last batches without reading another.
            self.position = self._current.position

    def _is_irregular(self, new: Pass, read: list[Pass]) -> bool:
        """Return whether the way in which the loop comes to a new pass rules out a shortened one.

        The loop may have read a whole pass for another purpose, such as the data's mean. It may end
        its passes by a count of its own. Or its passes may differ in length, so that a position
        names none of them.
        """
        others = (other for other in read if other is not new and other not in self._in_training)
        if any(other.is_exhausted and other.length == new.length for other in others):
            return True
        if self._current is None or new in self._in_training:
            return False
        if new.length != self._current.length:
            return True
        alike = (former for former in self._in_training if former.length == new.length)
        return not self._is_trainers and not any(former.is_exhausted for former in alike)

    def _hold_position(self, new: Pass) -> None:
        """Keep the position at the beginning of a pass, also for a restart on an empty disk."""
        if not self.loader.needs_whole_passes:
            length = (self._current or new).length
            self.position = math.ceil(self.position / length) * length
            self.loader.needs_whole_passes = True

    def skipped_batches(self, counts_passes: bool) -> int:
        """Return how far beyond the checkpoint's place the loop's first pass has begun.

        Args:
            counts_passes: whether whole passes count, or only the offset within a pass.
        """
        for resumed in (*self._read, self._current):
            if resumed is not None and resumed.saved is not None:
                length = resumed.length if counts_passes else 0
                return resumed.start.position(length) - resumed.saved.position(length)
        return 0

    def steps_of_a_pass(self) -> int:
        """Return the optimizer steps in a pass of a restarted learner, and otherwise 0."""
        if self._earlier is None or not self.loader.batches_per_step:
            return 0
        return math.ceil(min(self.loader.length, self.limit) / self.loader.batches_per_step)

    def stepped(self) -> None:
        """Measure how many batches an optimizer step takes."""
        current = self._current
        if current is None or self.loader.needs_whole_passes:
            return
        began = current.start.position(current.length)
        if self._step_began is not None:
            began = max(began, self._step_began)
        self._step_began = self.position
        is_short = self.position % current.length == 0  # the rest of a pass
        if not (is_short and self.loader.batches_per_step):
            self.loader.batches_per_step = max(1, self.position - began)


def _begun(begin: watched.Begin, current: Pass) -> Iterator[Any]:
    """Make the loader's iterator. Within a pass, an undisturbed run draws no seed for that."""
    state = torch.get_rng_state()
    batches = begin()
    if current.start.offset:
        torch.set_rng_state(state)
    return batches


def _at_first_order(loader: Any, restart: Restart) -> States:
    """Return the global generators as they were when the first process drew its first order."""
    with seeking.undone(loader):
        restart.restore_first_process()
        if loader.generator is None:
            seeking.draw_seed_of_workers(None)
        return host_rng_states()
