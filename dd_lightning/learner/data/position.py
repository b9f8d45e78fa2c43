"""A learner's position in its data: how many batches it has trained on, over all its processes.

Every pass over a loader begins at a multiple of the loader's length. So the one number that the
syncer keeps names an epoch and a batch in it, at which a restarted Trainer goes on. Which samples
come then is up to the loader's `Reading`.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass
from typing import Any

import torch

from dd_lightning.errors import SettingError
from dd_lightning.learner.checkpoints import host_rng_states, restore_rng
from dd_lightning.learner.data.passes import Pass, Place, Reading
from dd_lightning.learner.loaders import length_of, parts_of

TRAINS_ON_A_VALIDATION = (
    "the loop trains on a pass over its loader that began under `torch.no_grad()`. Such a pass is "
    "taken for a validation, so every learner would read all samples. Call `iter(loader)` outside "
    "`torch.no_grad()`, or train on `dd_lightning.data_slot().shard(loader)`."
)


@dataclass
class Loader:
    """What a checkpoint says of the training loader. A value of 0 is unknown."""

    length: int = 0
    batch_size: int = 0  # of all ranks together
    batches_per_step: int = 0
    was_moved: bool = False  # by a restart, so the loop's own count no longer gives its place


@dataclass
class Restart:
    """What a learner knows of its earlier processes.

    Attributes:
        saved: the position in its checkpoint, or 0.
        position: the furthest position that it or the syncer knows.
        is_in_todays_batches: both are converted already, if the batch size has changed.
        mark: the random generators from which the checkpoint's pass was drawn.
        restore_first_process: sets the global generators as its first process had them.
    """

    saved: int
    position: int
    is_in_todays_batches: bool
    mark: dict[str, Any] | None
    restore_first_process: Callable[[], None]


class DataPosition:
    """Follows the passes over a learner's training loaders.

    Args:
        is_trainers: a Trainer draws the batches, so every loader is for training.

    Attributes:
        position: the position after the last batch that was trained on.
        has_gone_on: a loader has begun where an earlier process had stopped.
        is_left_to_script: the script keeps its own place in the data.
        limit: the batches after which the loop ends a pass, if it does not read the whole loader.
    """

    def __init__(self, is_trainers: bool = False) -> None:
        self.position = 0
        self.loader = Loader()
        self.is_trainers = is_trainers
        self.has_gone_on = False
        self.has_watched_loader = False
        self.is_left_to_script = False
        self.limit = math.inf
        self._earlier: Restart | None = None
        self._restart: Restart | None = None  # the same, until the first batch is trained on
        self._target: Place | None = None  # if the loop has chosen another than `_restart` names
        self._longest = 0  # of the loaders; the others are for validation, or are read in cycles
        self._size = 0  # of its batches
        self._read: dict[Pass, None] = {}  # the passes that were read since the last trained batch
        self._current: Pass | None = None  # that of the last trained batch
        self._validation: Pass | None = None  # the last one that was read
        self._has_trained = False
        self._step_began: int | None = None

    def __reduce__(self) -> tuple[Any, ...]:
        """A copy follows no pass."""
        return type(self), (), {"position": self.position, "loader": self.loader}

    def begin(self, position: int, saved: Mapping[str, Any], restart: Restart | None) -> None:
        """Begin at a position. `saved` is `state()` of the learner's checkpoint."""
        self.position = position
        self.loader = Loader(**saved)
        self._earlier = restart
        self._restart = restart

    def state(self) -> dict[str, Any]:
        """Return plain values for the learner's checkpoint."""
        return asdict(self.loader)

    @property
    def reading(self) -> Reading | None:
        """That of the last trained batch; None if no batch of a watched loader was trained on."""
        return None if self._current is None else self._current.reading

    @property
    def mark(self) -> dict[str, Any] | None:
        """What a checkpoint needs, besides the position, to draw the present order again."""
        if self.reading is None:
            return None if self._restart is None else self._restart.mark
        return self.reading.mark

    def earlier_mark(self, loader: Any) -> dict[str, Any]:
        """Return the checkpoint's mark, or else the likely one of the learner's first pass."""
        assert self._earlier is not None  # a pass is resumed
        if self._earlier.mark is not None:
            return self._earlier.mark
        own = host_rng_states()
        self._earlier.restore_first_process()
        if loader.generator is None:  # torch draws the seed of the workers first
            torch.empty((), dtype=torch.int64, device="cpu").random_()
        mark = {"number": 0, "host": host_rng_states(), "generators": []}
        restore_rng(own)
        return mark

    # ------------------------------------------------------------------ loaders

    def take(self, loader: Any, ranks: int) -> None:
        """Note a loader that the script has. The longest is taken to be for training."""
        if (length := length_of(loader)) >= self._longest:
            self._longest = length
            sizes = (getattr(part, "batch_size", None) for part in parts_of(loader))
            self._size = next((size for size in sizes if isinstance(size, int)), 0) * ranks

    def leave_to_script(self) -> None:
        """Resume nothing, because the script keeps its own place."""
        self.is_left_to_script = True
        self._restart = None

    def places(self) -> tuple[Place, Place] | None:
        """Return the checkpoint's place in the longest loader, and the one at which it goes on."""
        restart = self._restart
        length = self._longest
        if restart is None or not length:
            return None
        before = self.loader.length or length
        scale = 1.0  # today's batches for one of the checkpoint's
        if self._size and self.loader.batch_size:
            scale = self.loader.batch_size / self._size
        if restart.is_in_todays_batches and scale != 1:
            before = length
            scale = 1.0

        def place_of(position: int) -> Place:
            number, offset = divmod(position, before)
            return Place(number, round(offset * scale)).within(length)

        return place_of(restart.saved), self._target or place_of(restart.position)

    def go_on_at(self, place: Place) -> None:
        """Resume at this place, because the loop ends its passes before the loader does."""
        self._target = place

    def begin_pass(self, loader: Any, reading: Reading) -> Pass:
        """Return a new pass over a watched loader."""
        length = length_of(loader)
        if not length:
            return Pass(reading, Place(0, self.position), 0, self._restart is not None)
        places = self.places()
        if places is not None and (self.is_trainers or length == self._longest):
            number, offset = places[1]
            return Pass(reading, Place(number, offset % length), length, is_resumed=True)
        finished = (read for read in self._read if read.is_exhausted and read.length == length)
        numbers = [-(-self.position // length), *(read.start.number + 1 for read in finished)]
        return Pass(reading, Place(max(numbers), 0), length)

    def was_taken_from(self, current: Pass) -> None:
        """The loop has taken a batch of this pass."""
        self._read.setdefault(current)

    def was_validated_from(self, whole: Pass) -> None:
        """The loop has taken a batch of a dealt loader's pass that began without gradients."""
        self._validation = whole

    # ------------------------------------------------------------------ training

    def saw(self) -> None:
        """Count a batch that was trained on.

        Raises:
            SettingError: it is the first, and has come from what seemed to be a validation.
        """
        read = list(self._read)
        whole = self._validation
        if whole and whole.is_open and not (whole.is_exhausted or read or self._has_trained):
            raise SettingError(TRAINS_ON_A_VALIDATION)
        self._has_trained = True
        self._read.clear()
        self._restart = None
        is_open = self._current is not None and self._current.is_open
        # A pass that was read and dropped meanwhile is a validation, or a look at one batch.
        trained = [candidate for candidate in read if candidate.is_open]
        if not trained and not is_open:
            trained = read
        # A loop that reads ahead trains on its last batches without reading another.
        for current in trained or filter(None, [self._current]):
            current.reading.saw(current)
        if trained:
            self._current = max(reversed(trained), key=lambda candidate: candidate.length)
            self.has_gone_on |= any(candidate.is_resumed for candidate in trained)
            self.loader.length = self._current.length
            self.loader.batch_size = self._size
            self.loader.was_moved |= self.has_gone_on
        self.position = self.position + 1 if self._current is None else self._current.position

    def steps_of_a_pass(self) -> int:
        """Return the optimizer steps in a pass, or 0 if they are unknown."""
        size = self.loader.batches_per_step
        if size == self.loader.length:  # the loop has read the whole pass before its first step
            return size
        return math.ceil(min(self.loader.length, self.limit) / size) if size else 0

    def steps_into_pass(self) -> int:
        """Return the optimizer steps that the loop has begun in a pass which is not over."""
        current = self._current
        if current is None or current.is_exhausted or not current.length:
            return 0
        return math.ceil(current.given / max(1, self.loader.batches_per_step))

    def stepped(self) -> None:
        """Measure how many batches an optimizer step takes."""
        current = self._current
        if current is None or not current.length:
            return
        began = current.position - current.given
        if self._step_began is not None:
            began = max(began, self._step_began)
        self._step_began = self.position
        is_short = self.position % current.length == 0  # the rest of a pass
        if not (is_short and self.loader.batches_per_step):
            self.loader.batches_per_step = max(1, self.position - began)
