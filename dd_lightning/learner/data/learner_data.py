"""A learner's data: its random streams, its loaders and their leases, and what it reports."""

from __future__ import annotations

import json
import zlib
from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple

import torch

from dd_lightning.learner import checkpoints
from dd_lightning.learner.adapter import Adapter
from dd_lightning.learner.checks.guard import guarded
from dd_lightning.learner.data import watched
from dd_lightning.learner.data.dealt import DealtLoader
from dd_lightning.learner.data.orders import generators_of
from dd_lightning.learner.data.passes import Reading
from dd_lightning.learner.data.position import DataPosition, Restart
from dd_lightning.learner.data.randomness import RandomStreams
from dd_lightning.learner.data.report import DataReport
from dd_lightning.learner.data.sharding import DataSlot, is_shard
from dd_lightning.learner.errors import DataRefused
from dd_lightning.learner.group import Group
from dd_lightning.learner.group_session import Session
from dd_lightning.learner.loaders import length_of, parts_of
from dd_lightning.protocol.data.hands import Deck
from dd_lightning.protocol.data.leases import Draw
from dd_lightning.protocol.messages import BY_STEPS, DataVerdict, Lease, Message, Remark
from dd_lightning.stored.learner_state import LACKS_PLACE

MOST_DRAWS = 256  # beyond which the one that was opened first is forgotten
SEEDS_APART = 1_000_003  # more than a run has passes
DATA_BEGINS_ANEW = (
    "after a restart, its data begins again at the first batch, unless your own code restores "
    "its place. Only a `DataLoader` or an `IterableDataset` goes on by itself (in a plain loop, "
    "after `learner.prepare`). Give the LightningDataModule `skip_to(batches)`, or other loops "
    "`skip_to=`."
)


class Earlier(NamedTuple):
    """What a learner has of its earlier training.

    Attributes:
        has_ended: that training was another process's. This one still has its own loaders.
        restored: the learner's part of its checkpoint.
        notes: `LearnerData.state()` of that checkpoint.
    """

    has_ended: bool
    has_checkpoint: bool
    restored: Mapping[str, Any]
    notes: Mapping[str, Any]


class LearnerData:
    """What one `Learner` knows of the data on which its loop trains.

    Attributes:
        prepared: the readings of the loaders that a script's own loop has prepared.
        is_by_epochs: the end or a schedule of the training counts epochs.
        ends_by_epochs: a Trainer has no other length. Equal learners then read one part each.
        has_length: False if a Trainer was given no length, so that time or a callback ends it.
        has_drawn_before: an earlier process of this learner has read batches.
    """

    def __init__(self, adapter: Adapter) -> None:
        self._adapter = adapter
        self.streams = RandomStreams()
        self.report = DataReport(adapter)
        self.position = DataPosition(adapter.draws_batches)
        self.prepared: list[Reading] = []
        self.is_by_epochs = False
        self.ends_by_epochs = False
        self.has_length = True
        self.has_drawn_before = False
        self._earlier = Earlier(True, False, {}, {})
        self._draws: dict[str, Draw] = {}  # by the deck's name
        self._together: list[DealtLoader] = []  # that were taken since the last step
        self._is_part = False  # the training data, by the data slot
        self._is_checked = False
        self._is_restarted = False  # it has drawn batches before, and has no `skip_to`

    def __reduce__(self) -> tuple[Any, ...]:
        """A copy has seen no loader."""
        return type(self), (self._adapter,)

    def place(self, session: Session, earlier: Earlier) -> None:
        """Set the position from which the data counts. Call it once `streams` are set."""
        assert session.welcome is not None  # it is open
        options = self._adapter.options
        saved = session.data_position
        known = max(saved, session.welcome.data_position)
        if options.skip_to is not None and known:
            options.skip_to(known)
        self._earlier = earlier
        self.has_drawn_before = bool(known) and earlier.has_ended
        self._is_restarted = self.has_drawn_before and options.skip_to is None
        restart = None
        if self._is_restarted:
            restart = Restart(
                saved=known if self._has_foreign_checkpoint else saved,
                position=known,
                is_in_todays_batches=bool(
                    options.batch_size and earlier.restored.get("batch_size")
                ),
                mark=earlier.restored.get(checkpoints.ORDER),
                restore_first_process=self.streams.restore_first_process,
            )
        self.position.begin(known, earlier.notes.get("loader", {}), restart)
        is_restored = self._adapter.restores_data and earlier.has_checkpoint
        if is_restored or LACKS_PLACE in earlier.restored:
            self.position.leave_to_script()
        session.data_position = known
        session.draws = self._draws

    def state(self) -> dict[str, Any]:
        """Return plain values for the learner's checkpoint."""
        draws = {name: draw.state() for name, draw in self._draws.items()}
        return {"loader": self.position.state(), "draws": self._saved_draws | draws}

    @property
    def _saved_draws(self) -> dict[str, Any]:
        saved = dict(self._earlier.notes.get("draws", {}))
        return dict([*saved.items()][-MOST_DRAWS:])

    # ------------------------------------------------------------------ loaders

    def take(self, loader: Any, slot: DataSlot, session: Session, group: Group | None) -> None:
        """Let a loader of `for_training` take part in the run. All ranks call it."""
        self.streams.make_own()
        reading = watched.reading_of(loader)
        if reading is not None and reading.position is self.position:
            return
        self.measure(loader, group)
        self.report.take(loader)
        self._is_part |= is_shard(loader)
        if reading is None:
            return
        reading.position = self.position
        self.position.has_watched_loader = True
        reading.ahead = int(watched.base_of(loader) is not loader)
        if self._adapter.fetches_ahead and not _is_sized(loader):
            reading.ahead += 1
        base = watched.base_of(loader)
        if self._adapter.options.deals and getattr(base, "generator", None) is not None:
            self.streams.reseed(base.generator)  # it seeds the augmentation in the workers
        if isinstance(reading, DealtLoader):
            reading.draws = [self._draw_of(reading, base, slot, session, group)]
        assumed = reading.assumed(0 if self.position.reading else self.position.position)
        opened = zip(reading.draws, assumed, strict=True)
        reading.draws = [self._open(draw, count, session, group) for draw, count in opened]
        if not reading.draws and self._keeps_its_place(loader):
            self.position.leave_to_script()

    def measure(self, loader: Any, group: Group | None) -> None:
        """Note the length of a loader's passes, and the size of its batches."""
        ranks = 1 if group is None else group.size
        guarded("the samplers of the loader", None, self.position.take, loader, ranks)

    def _keeps_its_place(self, loader: Any) -> bool:
        parts = list(parts_of(loader))
        if not self.position.is_trainers:  # a Trainer saves no state of a data set
            parts.append(getattr(loader, "dataset", None))
        has_state = any(hasattr(part, "load_state_dict") for part in parts)
        is_skipping = any(getattr(part, "skip_batches", 0) for part in parts)  # accelerate's
        is_dropped = self.position.is_trainers and self._has_foreign_checkpoint
        return is_skipping or (has_state and self._earlier.has_checkpoint and not is_dropped)

    @property
    def _has_foreign_checkpoint(self) -> bool:
        learner = self._adapter.options.identity.learner
        return checkpoints.is_of_another(self._earlier.restored, learner)

    def _draw_of(
        self,
        reading: DealtLoader,
        loader: Any,
        slot: DataSlot,
        session: Session,
        group: Group | None,
    ) -> Draw:
        """Return the draw of a script's loader. Loaders that are read side by side share one, so
        that they stay aligned."""
        order = reading.order
        if group is not None and order.ranks == 1:  # ranks that are seeded apart draw apart
            seeds = [torch.initial_seed(), *(own.initial_seed() for own in generators_of(loader))]
            rows = group.all_gather([zlib.crc32(json.dumps(seeds).encode())])
            order.shift_seed(SEEDS_APART * rows.index(rows[group.rank]))
        shape = (order.size, order.is_random, reading.step)
        twins = [
            own
            for own in self._together
            if (own.order.size, own.order.is_random, own.step) == shape
        ]
        self._together.append(reading)
        if twins and order.is_random and not (self.position.is_trainers or generators_of(loader)):
            order.shift_seed(SEEDS_APART**2 * len(twins))
        # A loop that ends by its epochs reads one part in each, however slow it is.
        keeps_part = reading.learners > 1 and session.bound != BY_STEPS
        by_parts = keeps_part or (reading.learners > 1 and self.ends_by_epochs)
        by_parts |= self._adapter.options.data == "shard"

        def look() -> Deck:
            if twins:
                return twins[0].draws[0].deck
            return reading.deck(loader, slot.index, slot.count, by_parts)

        deck = _of_rank_zero(group, look, Deck)
        order.size = sum(deck.parts)
        draw = Draw(deck, slot.index, reading.step)
        draw.prefetch = loader.num_workers * (loader.prefetch_factor or 0) * reading.step
        return draw

    def _open(self, draw: Draw, assumed: int, session: Session, group: Group | None) -> Draw:
        """Ask the syncer where this process goes on, unless it reads that deck already."""
        name = draw.deck.name
        if name in self._draws:
            self._draws[name].batch = draw.batch
            self._draws[name].prefetch = draw.prefetch
            return self._draws[name]
        is_own = self._earlier.restored.get("learner") == self._adapter.options.identity.learner
        if is_own and name in self._saved_draws:
            draw.restore(self._saved_draws[name])
        draw.keeps_part = self._is_divided and session.bound != BY_STEPS
        opening = draw.opening(assumed, session.now())
        wait_s = self._adapter.options.connect_timeout_s
        lease = _of_rank_zero(
            group, lambda: session.ask(opening, Lease, wait_s, draw.is_answer), Lease | None
        )
        draw.open(lease, assumed)
        self._draws[name] = draw
        if len(self._draws) > MOST_DRAWS:
            del self._draws[next(iter(self._draws))]
        return draw

    @property
    def _divided(self) -> list[Reading]:
        """The readings of the training loaders whose epochs are shorter than the script's."""
        readings = map(watched.reading_of, self.report.loaders)
        return [own for own in readings if own and own.learners > 1 and own.is_for_training]

    @property
    def _is_divided(self) -> bool:
        return bool(self._divided)

    @property
    def shortening(self) -> int:
        """How many times shorter the epochs are than the script has asked for."""
        is_asked = self._adapter.options.data != "auto"
        return 1 if is_asked else max((own.learners for own in self._divided), default=1)

    # ------------------------------------------------------------------ training

    def check(self, session: Session, group: Group | None, batch: Any = None) -> None:
        """Before the first step, have the syncer compare the learners' data. All ranks call it.

        Raises:
            DataRefused: it would not be trained on as the script means it.
        """
        if self._is_checked:
            return
        self._is_checked = True
        is_by_epochs = self.is_by_epochs or (session.bound != BY_STEPS and self.has_length)
        is_first_process = not (self._is_restarted or self._earlier.has_checkpoint)
        must_share = is_by_epochs and is_first_process
        decks = [draw.deck.name for own in self._divided for draw in own.draws] * must_share
        for own in self._divided:
            for draw in own.draws:
                draw.keeps_part = session.bound != BY_STEPS

        def refusal() -> str:
            summary = self.report.first_summary(batch, decks)
            if summary is None:
                return ""
            wait_s = (
                self._adapter.options.connect_timeout_s
                if summary.asks or summary.asks_length
                else 0.0
            )
            verdict = session.ask(summary, DataVerdict, wait_s)
            return "" if verdict is None else verdict.refusal

        if session.config.learners != 1 and (text := _of_rank_zero(group, refusal, str)):
            raise DataRefused(text)

    def settle(self, session: Session) -> None:
        """Book the batches so far as trained. Before their step, a restart would lose them."""
        session.data_position = self.position.position
        for draw in self._draws.values():
            draw.settle()
        self._together.clear()

    def news(self, session: Session, is_compared: bool) -> Iterator[Message]:
        """Yield what the syncer is to hear after a step."""
        yield from self.report.news(self._is_part, bool(self._draws), is_compared, session.config)
        if is_compared and (summary := self.report.take_summary()):
            yield summary

    def description(self, slot: DataSlot) -> str:
        """Return how this learner's data differs from the others'."""
        if self._is_part:
            return f"part {slot.index + 1} of {slot.count}"
        reading = self.position.reading
        if reading is None:
            return "what its loop draws, with random numbers of its own"
        share = f"; an epoch has 1/{reading.learners} of the batches" * (reading.learners > 1)
        return reading.description + share

    def repetition_remark(self) -> Remark | None:
        """Return what a restarted learner says if its data does not simply go on."""
        reading = self.position.reading
        if reading is not None:
            return Remark(0, reading.note, is_note=True) if reading.note else None
        is_watched = any(map(watched.reading_of, self.report.loaders))  # the script reads a copy
        is_placed = self.position.is_left_to_script or self._adapter.options.data == "live"
        if self._is_restarted and not (is_placed or is_watched):
            return Remark(0, DATA_BEGINS_ANEW)
        return None

    def close(self) -> None:
        """Take the hook off the model, and let go of the loaders."""
        watched.release(self.position)
        self.prepared.clear()
        self.report.close()
        self.report = DataReport(self._adapter)


def _is_sized(loader: Any) -> bool:
    """Return whether `len` works, without calling it on a stream's loader, which would warn."""
    if watched.has_indices(loader):
        return length_of(loader) > 0
    return hasattr(getattr(loader, "dataset", loader), "__len__")


def _of_rank_zero(group: Group | None, compute: Callable[[], Any], kind: Any) -> Any:
    return compute() if group is None else group.shared(compute, kind)
