"""Where every token went: processed = merged + lost + pending, exactly, for each fragment. And how
far the data of each slot has been drawn.

Each process of a learner has an `Account`. Its odometer counts the tokens that it has trained on.
Of each fragment, all tokens up to some reading of the odometer are settled: merged, or lost. A
merge settles the tokens that its contribution covers; what is passed over is lost, for a cause:

overlap   trained between a merged snapshot and the apply that overwrote it
absent    overwritten, and in no merge
mixed     the share that `apply: mix` does not keep
rollback  merged after the checkpoint that a syncer was restarted from, and held by nobody;
          or undone by `dd-lightning rollback`
dead      held by a process that ended and was followed by another
unsent    held by a learner when it left
unrecorded  trained before the syncer's records were lost: in the weights, but in no known merge
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from copy import deepcopy
from dataclasses import asdict, dataclass, field
from typing import Any

from dd_lightning.protocol.messages import Join, RoundKey

FORGOTTEN = "(forgotten)"  # stands for all machines that are gone for good (`forgetting.py`)

LossSink = Callable[["Account", int, int, str], None]
"""(account, fragment, tokens, cause), called for every loss that is booked."""


@dataclass(slots=True)
class Account:
    """What one incarnation has processed and what became of it, per fragment, in whole tokens."""

    learner: str
    incarnation: str
    fragments: int
    generation: int = 0
    odometer: int = 0
    ended: str = ""  # cause of the end, "" while alive
    closed: bool = False  # the end is booked
    marks: list[int] = field(default_factory=list)
    ends: list[int] = field(default_factory=list)
    merged: list[int] = field(default_factory=list)
    lost: list[int] = field(default_factory=list)
    merged_upto: list[RoundKey | None] = field(default_factory=list)

    def __post_init__(self) -> None:
        for name in ("marks", "ends", "merged", "lost"):
            if not getattr(self, name):
                setattr(self, name, [0] * self.fragments)
        if not self.merged_upto:
            self.merged_upto = [None] * self.fragments

    def settled(self, fragment: int) -> int:
        """S: all tokens up to here are merged or lost."""
        return max(self.marks[fragment], self.ends[fragment])

    def pending(self, fragment: int) -> int:
        """Tokens that the learner still holds; 0 once the end of the incarnation is booked."""
        return 0 if self.closed else max(0, self.odometer - self.settled(fragment))

    def saw(self, odometer: int) -> None:
        """The learner has reported an odometer."""
        self.odometer = max(self.odometer, odometer)

    def overlaps(self, fragment: int, odometer: int, tokens: int) -> bool:
        """Whether (odometer − tokens, odometer] holds tokens that are settled already."""
        return odometer - tokens < self.settled(fragment)

    def advance(self, fragment: int, to: int, cause: str, sink: LossSink) -> None:
        """Settle up to `to`: what is passed over is lost. `cause` "" stands for what an
        overwrite loses: overlap after a merged snapshot, absent otherwise."""
        self.saw(to)
        start = self.settled(fragment)
        if to <= start:
            return
        if not cause:
            cause = "overlap" if self.ends[fragment] > self.marks[fragment] else "absent"
        self.lost[fragment] += to - start
        self.marks[fragment] = to
        sink(self, fragment, to - start, cause)

    def merge(
        self, fragment: int, key: RoundKey, odometer: int, tokens: int, sink: LossSink
    ) -> None:
        """A contribution covering (odometer − tokens, odometer] was merged in round `key`.

        It may overtake the learner's own word of an apply before it (two sockets): what lies
        before its interval is then booked here, and the late word finds nothing to book.
        """
        self.saw(odometer)
        self.advance(fragment, odometer - tokens, "", sink)
        # A snapshot also holds the work of an earlier one whose commit was not installed.
        self.merged[fragment] += min(tokens, max(0, odometer - self.settled(fragment)))
        self.ends[fragment] = odometer
        self.merged_upto[fragment] = key

    def close(self, sink: LossSink) -> None:
        """Book the end of the incarnation: what is pending is lost."""
        for fragment in range(self.fragments):
            self.advance(fragment, self.odometer, self.ended or "unsent", sink)
        self.closed = True

    def figures(self, fragment: int) -> dict[str, int]:
        """The ledger's row of one fragment."""
        return {
            "processed": self.odometer,
            "merged": self.merged[fragment],
            "lost": self.lost[fragment],
            "pending": self.pending(fragment),
        }

    def state(self) -> dict[str, Any]:
        """Plain values for the syncer's checkpoint."""
        return asdict(self) | {"merged_upto": [key and list(key) for key in self.merged_upto]}

    @classmethod
    def restore(cls, state: dict[str, Any]) -> Account:
        """From `state()`."""
        upto = [key and tuple(key) for key in state["merged_upto"]]
        return cls(**deepcopy(state) | {"merged_upto": upto})


@dataclass(slots=True)
class PastLives:
    """Sum of the closed accounts of one learner's processes that another process has followed.

    Exact, and as large after a thousand restarts as after two: such an incarnation is not admitted
    again, so nothing more is ever booked on it."""

    merged: list[int]
    lost: list[int]
    lives: int = 0
    processed: int = 0

    def add(self, account: Account) -> None:
        """Take in a closed account."""
        assert account.closed
        self.absorb(PastLives(account.merged, account.lost, 1, account.odometer))

    def absorb(self, other: PastLives) -> None:
        """Add another sum to this one."""
        self.lives += other.lives
        self.processed += other.processed
        for fragment in range(len(self.merged)):
            self.merged[fragment] += other.merged[fragment]
            self.lost[fragment] += other.lost[fragment]

    def figures(self, fragment: int) -> dict[str, int]:
        """As an account's; nothing is pending."""
        return {
            "processed": self.processed,
            "merged": self.merged[fragment],
            "lost": self.lost[fragment],
            "pending": 0,
        }


def ledger_rows(accounts: Sequence[Account | PastLives], fragments: int) -> list[dict[str, int]]:
    """Sum over the incarnations of one learner, one row per fragment."""
    rows = [dict.fromkeys(("processed", "merged", "lost", "pending"), 0) for _ in range(fragments)]
    for account in accounts:
        for fragment, row in enumerate(rows):
            for key, value in account.figures(fragment).items():
                row[key] += value
    return rows


def element_weighted(values: Sequence[int], elements: Sequence[int]) -> float:
    """Σ_p E_p·value[p] / ΣE_p, in integers until the division."""
    return sum(e * v for e, v in zip(elements, values, strict=True)) / sum(elements)


def in_batches(samples: int, batch_size: int) -> int:
    """Return how many batches cover so many samples. Rounding up repeats none of them."""
    return -(-samples // batch_size)


class DataPositions:
    """Where the data of each slot goes on: the samples that were drawn of it, as far as was heard,
    over all owners of the slot.

    Learners speak of micro-batches, each of its own size. Until one names its size, a slot counts
    batches, which are then taken to be of that size.

    What a failure loses: of a learner killed, the batches after its last report, which are drawn
    again; of a syncer killed, what it heard since its checkpoint, until a living learner reports.
    """

    def __init__(self, rows: Iterable[Iterable[int]] = ()) -> None:
        self._of: dict[int, int] = {}
        self._sizes: dict[int, int] = {}  # of the batches of each slot's latest reader
        for slot, position, *size in rows:
            self._of[slot] = position
            if size:
                self._sizes[slot] = size[0]
        self.confirmed: set[int] = set()  # slots whose reader has joined this start of the syncer

    def heard(self, slot: int, position: int) -> None:
        """A report, perhaps a late one: never backward."""
        if (samples := position * self._sizes.get(slot, 1)) > self._of.get(slot, 0):
            self._of[slot] = samples

    def admit(self, slot: int, join: Join, *, goes_on: bool, rewinds: bool) -> tuple[int, int]:
        """A learner joins.

        Args:
            goes_on: the process has lived on, or goes on exactly where it was.
            rewinds: what was drawn after its position is undone, and is to be drawn again.

        Returns:
            Where the slot's data goes on, and where this process begins (its own position, if its
            data cannot skip).
        """
        self.confirmed.add(slot)
        if join.batch_size:
            if slot in self._of and slot not in self._sizes:
                self._of[slot] *= join.batch_size
            self._sizes[slot] = join.batch_size
        if rewinds:
            self._of[slot] = 0
        self.heard(slot, join.data_position)
        if goes_on:
            return join.data_position, join.data_position
        known = in_batches(self._of.get(slot, 0), self._sizes.get(slot, 1))
        return known, known if join.skips else join.data_position

    def state(self) -> list[list[int]]:
        """(slot, position) of every slot that was drawn from, and its batch size if that is known.
        The constructor takes it."""
        return [
            [slot, position, self._sizes[slot]] if slot in self._sizes else [slot, position]
            for slot, position in sorted(self._of.items())
        ]
