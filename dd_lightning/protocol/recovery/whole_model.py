"""The learner's side of a recovery: its snapshot, and the model that it is about to install.

The syncer numbers its orders to freeze and to install. A higher *order* voids the lower ones, so a
late message never mixes two models. `LearnerCore` reads and writes the tensors.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING

from dd_lightning.protocol.messages import Contributed, Contribution, Freeze, RoundKey, Staged

if TYPE_CHECKING:
    from torch import Tensor


@dataclass(slots=True)
class WholeModel:
    """What a learner holds for one start of the syncer.

    Attributes:
        freeze: the order that waits for a boundary.
        frozen_by: the order for which the `snapshot` was taken.
        installed: the last order that was installed. Its further fragments are ordinary ones.
    """

    newest: int = 0
    freeze: Freeze | None = None
    asked_s: float = 0.0
    frozen_by: int = 0
    snapshot: list[Contribution] = field(default_factory=list)
    staged: dict[int, tuple[Staged, Mapping[str, Tensor]]] = field(default_factory=dict)
    installed: int = 0
    _times_sent: list[int] = field(default_factory=list)

    def _is_current(self, order: int) -> bool:
        if order > self.newest:
            self.newest = order
            self.freeze = None
            self.staged = {}
        return order == self.newest

    def stage(self, message: Staged, tensors: Mapping[str, Tensor]) -> None:
        """Keep the newest version of a fragment until all others have come."""
        if self._is_current(message.order):
            before = self.staged.get(message.fragment)
            if before is None or before[0].version < message.version:
                self.staged[message.fragment] = (message, tensors)
            if self.is_commit(message):  # the part is never sent again, so its base is freed
                part = self.snapshot[message.fragment]
                self.snapshot[message.fragment] = replace(part, anchor=None)

    def ask(self, freeze: Freeze, now: float) -> None:
        """Note an order to freeze, or its repeat."""
        if self._is_current(freeze.order):
            if self.freeze is None:
                self.asked_s = now
            self.freeze = freeze

    def keep(self, freeze: Freeze, snapshot: Sequence[Contribution]) -> None:
        """Keep the snapshot that this order has asked for."""
        self.frozen_by = freeze.order
        self.snapshot = list(snapshot)
        self._times_sent = [0] * len(snapshot)

    def answer(self, freeze: Freeze) -> Iterator[Contribution]:
        """Yield the parts that were never sent or are lost, and word of those on their way."""
        self.freeze = None
        for fragment, lost in freeze.missing.items():
            part = self.snapshot[fragment]
            times = self._times_sent[fragment]
            if lost >= times:
                self._times_sent[fragment] += 1
                yield part
            else:
                yield Contribution(Contributed(0, *part.work.key, fragment, times), {})

    def stays_frozen_in(self, round_: RoundKey) -> bool:
        """Return whether word of this ordinary round is older than the snapshot, and so void.

        A later round means that the syncer has gone on without a commit.
        """
        if self.snapshot and round_ > max(part.work.key for part in self.snapshot):
            self.thaw()
        return bool(self.snapshot)

    def thaw(self) -> None:
        """Drop the snapshot."""
        self.freeze = None
        self.frozen_by = 0
        self.snapshot = []

    def is_commit(self, message: Staged) -> bool:
        """Return whether this is the version that a part of the snapshot has made."""
        key = self.snapshot[message.fragment].work.key if self.snapshot else None
        return message.round == message.merged_upto == key

    @property
    def is_commit_of_snapshot(self) -> bool:
        """Whether that holds for every staged fragment."""
        return all(self.is_commit(message) for message, _ in self.staged.values())

    def end(self) -> int:
        """Note that the staged fragments are applied, and return their order."""
        self.thaw()
        self.staged = {}
        self.installed = self.newest
        return self.installed
