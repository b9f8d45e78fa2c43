"""Where the tokens went: processed = merged + lost + pending, for each learner and fragment."""

from __future__ import annotations

import copy
from collections import Counter, defaultdict
from collections.abc import Container, Iterable
from itertools import zip_longest
from typing import Any

from dd_lightning.records.bounded import drop_oldest
from dd_lightning.records.follower import savable
from dd_lightning.records.tape import Event, Observer

Round = tuple[int, int]  # epoch of the syncer, number of the round
TOKEN_KINDS = ("processed", "merged", "lost", "pending")
Ledger = list[dict[str, int]]  # for each fragment the number of tokens of each kind
MOST_CUTS = 8  # whose losses are kept, to be undone


@savable
class Tokens(Observer):
    """Follows where the tokens of every learner went.

    When a run ends, the syncer writes its own ledger to the tape. Until then the account is made
    from accepted contributions, losses and the learners' counts of processed tokens; in a
    data-parallel run, which has no contributions, all that is not lost is pending until then.

    A restart undoes the merges since its checkpoint. Each `syncer_start` has the ledgers that the
    syncer goes on from.
    """

    def __init__(self) -> None:
        self.elements: list[int] = []  # trainable elements of each fragment
        # By learner and cause: tokens x elements of the fragment. Divide by `scale` for tokens.
        self.lost_by_cause: dict[str, Counter[str]] = defaultdict(Counter)
        self._final: dict[str, Ledger] = {}  # what the syncer wrote
        self._restored: dict[str, Ledger] = {}  # at its last start
        self._forgotten: Ledger = []  # the sum of those that are gone for good
        # both by learner and fragment
        self._merged: dict[str, Counter[int]] = defaultdict(Counter)
        self._lost: dict[str, Counter[int]] = defaultdict(Counter)
        self._accepted: dict[Round, Counter[str]] = defaultdict(Counter)  # tokens by learner
        self._lost_at_cut: dict[str, tuple[Any, Any]] = {}

    def on_layout(self, event: Event) -> None:
        self.elements = event["elements"]

    def on_syncer_start(self, event: Event) -> None:
        """A restarted syncer goes on from a checkpoint, so that newer merges are undone.

        `lost` events say later whether their tokens are lost. If everything was restored from a
        cut, learners do their work since then again, and losses since then are undone too.
        """
        self._final.clear()
        self._accepted.clear()
        if (cut := event.get("restored_from")) in self._lost_at_cut:
            self._lost, self.lost_by_cause = copy.deepcopy(self._lost_at_cut[cut])
        ledgers = self._restored = dict(event["ledgers"])
        self._forgotten = event.get("forgotten") or []
        for kind, counts in (("merged", self._merged), ("lost", self._lost)):
            counts.clear()
            for learner, ledger in ledgers.items():
                counts[learner].update({index: row[kind] for index, row in enumerate(ledger)})
        for learner in self.lost_by_cause.keys() - ledgers.keys():
            del self.lost_by_cause[learner]

    def on_cut(self, event: Event) -> None:
        if event["state"] == "recorded":
            self._lost_at_cut[event["cut"]] = copy.deepcopy((self._lost, self.lost_by_cause))
            drop_oldest(self._lost_at_cut, MOST_CUTS)

    def on_round_cancelled(self, event: Event) -> None:
        self._accepted.pop((event["epoch"], event["round"]), None)

    def on_contribution(self, event: Event) -> None:
        if event["verdict"] == "accepted":
            self._accepted[event["epoch"], event["round"]][event["learner"]] += event["tokens"]

    def on_merge(self, event: Event) -> None:
        accepted = self._accepted.pop((event["epoch"], event["round"]), Counter[str]())
        for learner, tokens in accepted.items():
            self._merged[learner][event["fragment"]] += tokens

    def on_lost(self, event: Event) -> None:
        learner = event["learner"]
        self._lost[learner][event["fragment"]] += event["tokens"]
        elements = self.elements[event["fragment"]] if self.elements else 1
        self.lost_by_cause[learner][event["cause"]] += event["tokens"] * elements

    def on_ledger(self, event: Event) -> None:
        self._final[event["learner"]] = [
            {kind: int(entry[kind]) for kind in TOKEN_KINDS} for entry in event["fragments"]
        ]

    def on_forgotten(self, event: Event) -> None:
        learner = event["learner"]
        ledger = event.get("fragments") or self.ledger(learner, 0)
        self._forgotten = [
            {kind: before.get(kind, 0) + row.get(kind, 0) for kind in TOKEN_KINDS}
            for before, row in zip_longest(self._forgotten, ledger, fillvalue=dict[str, int]())
        ]
        for kept in (self._merged, self._lost, self.lost_by_cause, self._final, self._restored):
            kept.pop(learner, None)

    def of_forgotten(self, known: Container[str]) -> list[Ledger]:
        """Return the ledgers of all but the `known` learners.

        A restarted syncer has accounts again for learners that it forgot after its checkpoint.
        """
        again = [name for name in self._restored if name not in known]
        return [self._forgotten, *(self.ledger(name, 0) for name in again)]

    def ledger(self, learner: str, processed: int) -> Ledger:
        """The learner's account; `processed` tokens are what it said itself."""
        if learner in self._final:
            return self._final[learner]
        merges = self._merged.get(learner, Counter())
        losses = self._lost.get(learner, Counter())
        settled = [(merges[fragment], losses[fragment]) for fragment in range(len(self.elements))]
        processed = max([processed, *(sum(pair) for pair in settled)])
        return [
            {
                "processed": processed,
                "merged": merged,
                "lost": lost,
                "pending": processed - merged - lost,
            }
            for merged, lost in settled
        ]

    def totals(self, ledgers: Iterable[Ledger]) -> dict[str, int]:
        """Tokens of each kind, where a fragment counts by its elements.

        The sums are exact integers of tokens x elements. Divide by `scale` for tokens.
        """
        return {
            kind: sum(
                weight * entry[kind]
                for ledger in ledgers
                for weight, entry in zip(self.elements, ledger, strict=False)
            )
            for kind in TOKEN_KINDS
        }

    @property
    def scale(self) -> int:
        return max(1, sum(self.elements))
