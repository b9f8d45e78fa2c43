"""Refuses a learner, or warns, if the learners' data would spoil the model or its validation.

Each learner sends *sketches*: the smallest checksums of its samples, as in MinHash. Two sketches
can be compared only up to the smaller of their largest checksums, which is `known_upto` below.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from statistics import correlation
from typing import Any

from msgspec.structs import replace

from dd_lightning.protocol.members import Member
from dd_lightning.protocol.messages import BY_STEPS, DataSummary, DataVerdict, FirstBatches
from dd_lightning.protocol.run_state import SyncerPlugin

COMPARED = 8  # earlier learners with which each one is compared
MOST_RATIO = 1.25  # between the lengths of two trainings
MOST_BY_EPOCHS = 1.02  # the same, if epochs give them and the run's clock ends them
# Fewer leaked samples, or a smaller share of the compared ones, may be duplicates in the data.
LEAST_LEAKED = 5
LEAST_SHARE = 0.25
UNEQUAL = (
    "learner {0} trains for {1} {unit}, and learner {2} for {3}. The longer training ends alone, "
    "and the model then forgets the other learner's data. Bound all by the same steps instead of "
    "epochs: give each `max_steps={steps}`, and enough epochs for that"
)
LEAKED = (
    "learner {0} seems to hold out samples that learner {1} trains on ({2} of {3} compared), so "
    "its validation would look too good: give the split a seed, as in `random_split(data, lengths, "
    'generator=torch.Generator().manual_seed(0))`, or pass data="none" if this is intended'
)
OWN_DATA = (
    "learner {0} has other data than learner {1}, or another order of it, and its training counts "
    'epochs. An epoch is divided among the learners: pass data="seed" to keep it whole, '
    'or data="none" if the script divides the data itself'
)
SAME_STREAM = (
    "learners {0} and {1} read the same stream, so they would train on the same batches. Pass "
    'data="shard" for every M-th sample, or give each its own files, as `files[slot.index :: '
    'slot.count]` with `slot = dd_lightning.data_slot()`. data="none" allows equal batches'
)
SAME_BATCHES = (
    "learners {0} and {1} train on the same batches, so one of them adds nothing. Let the run deal "
    "a DataLoader: leave out data= and own_order=, and in a plain loop iterate over "
    "learner.prepare(loader). A script that draws its samples itself needs a seed for each "
    'learner, such as dd_lightning.data_slot().index. data="none" allows equal batches'
)
# Independent orders of one data set share at most half of their first halves, and do not correlate.
LEAST_COMMON = 0.6
LEAST_EARLY = 0.55
LEAST_CORRELATION = 0.3
LEAST_SIGMAS = 4.5
LEAST_IN_PARTS = 0.3
LEAST_COMPARED = 16
SAME_SAMPLES = (
    "learners {0} and {1} train on the same samples ({2:.0%} of their first {3}), so one of them "
    "adds little. Give each its own files, as `files[slot.index :: slot.count]` with `slot = "
    "dd_lightning.data_slot()`. In a plain loop, a webdataset only "
    'needs `loader = learner.prepare(loader)`. data="none" allows equal samples'
)


class DataComparison(SyncerPlugin):
    """Compares the lengths of the learners' trainings, and their training and validation sets."""

    def __init__(self) -> None:
        self.handlers = {DataSummary: self._compare, FirstBatches: self._compare_batches}
        self._earlier: deque[tuple[Member, bool, DataSummary]] = deque(maxlen=COMPARED)
        self._streams: dict[tuple[int, int], deque[tuple[Member, Sequence[int]]]] = {}

    def _compare(self, member: Member, own: DataSummary, _: Any, now: float) -> None:
        if own.drawn:
            self._compare_streams(member, own)
            return
        name = member.learner
        by_steps = member.bound == BY_STEPS and not own.steps
        if by_steps:
            own = replace(own, steps=member.join.max_steps or 0, batches=0)
        others = [row for row in self._earlier if row[0].data_slot != member.data_slot]
        faults = (self._fault(name, own, other.learner, theirs) for other, _, theirs in others)
        fault = next(filter(None, faults), "")
        refusal = fault if own.asks else ""
        if own.asks_length and self.run.config.algorithm.shares_clock:
            by_epochs = (
                (other.learner, theirs)
                for other, is_by_steps, theirs in others
                if theirs.steps and not is_by_steps
            )
            lengths = (_unequal(name, own, *pair, MOST_BY_EPOCHS) for pair in by_epochs)
            refusal = refusal or next(filter(None, lengths), "")
        if own.asks or own.asks_length:
            self.run.say(member.session, DataVerdict(member.generation, refusal and f"{refusal}."))
        if refusal:
            self.run.warn_once(f"data of {name}", refusal)
            return
        if fault:
            self.run.warn_once("data", fault)
        self.run.withdraw(f"data of {name}")
        for other, other_by_steps, theirs in others:
            text = _unequal(name, own, other.learner, theirs, MOST_RATIO)
            if text and not (by_steps and other_by_steps):  # these were compared at the join
                self.run.warn_once("unequal lengths", text)
        self._earlier.append((member, by_steps, own))

    def _fault(self, name: str, own: DataSummary, other: str, theirs: DataSummary) -> str:
        """Return why two learners cannot train together as their script means it, or ""."""
        if own.first_batch and own.first_batch == theirs.first_batch:
            return SAME_STREAM.format(other, name)
        leak = _leak(name, own, other, theirs) or _leak(other, theirs, name, own)
        if not leak and theirs.decks and not all(map(self.run.dealer.is_shared, own.decks)):
            return OWN_DATA.format(name, other)
        return leak

    def _compare_batches(self, member: Member, own: FirstBatches, _: Any, now: float) -> None:
        member.first_batches = own.digest
        for other in self.run.members.values():
            if other.data_slot != member.data_slot and other.first_batches == own.digest:
                self._repeats(member, SAME_BATCHES.format(other.learner, member.learner), own.asks)

    def _compare_streams(self, member: Member, own: DataSummary) -> None:
        earlier = self._streams.setdefault((own.doublings, own.field), deque(maxlen=COMPARED))
        for other, theirs in earlier:
            share = repeated_share(own.drawn, theirs, own.is_part)
            if share and other.data_slot != member.data_slot:
                text = SAME_SAMPLES.format(other.learner, member.learner, share, 1 << own.doublings)
                self._repeats(member, text, own.asks)
        earlier.append((member, own.drawn))

    def _repeats(self, member: Member, text: str, is_refused: bool) -> None:
        """Act on a learner that trains on what another has trained on."""
        self.run.warn_once("same batches", text)
        if is_refused:
            self.run.say(member.session, DataVerdict(member.generation, f"{text}."))


def _unequal(name: str, own: DataSummary, other: str, theirs: DataSummary, ratio: float) -> str:
    """Return a sentence if the trainings' lengths differ by more than this ratio, or else ""."""
    lengths = (own.steps, theirs.steps)
    words = {"unit": "steps", "steps": max(lengths)}
    if not all(lengths):
        lengths = (own.batches, theirs.batches)
        words = {"unit": "batches an epoch", "steps": "N"}
    is_unequal = 0 < ratio * min(lengths) < max(lengths)
    return UNEQUAL.format(name, lengths[0], other, lengths[1], **words) if is_unequal else ""


def _leak(name: str, own: DataSummary, other: str, theirs: DataSummary) -> str:
    known_upto = max(theirs.trained, default=-1)
    compared = {key for key in own.held_out if key <= known_upto}
    leaked = len(compared.intersection(theirs.trained))
    is_leak = leaked >= max(LEAST_LEAKED, LEAST_SHARE * len(compared))
    return LEAKED.format(name, other, leaked, len(compared)) if is_leak else ""


def repeated_share(own: Sequence[int], theirs: Sequence[int], is_part: bool) -> float:
    """Return the share of samples that two streams have in common, or 0 if chance explains it."""
    known_upto = min(max(own), max(theirs))
    ours, others = (
        {key: place for place, key in enumerate(found for found in keys if found <= known_upto)}
        for keys in (own, theirs)
    )
    common = [(place, others[key]) for key, place in ours.items() if key in others]
    if len(common) < LEAST_COMPARED:
        return 0.0
    share = len(common) / len(ours)
    if is_part:
        return share if share >= LEAST_IN_PARTS else 0.0
    # Two shuffles of one data set have all samples in common too. Only one order is suspect: the
    # streams' first halves then agree, and the samples' places correlate.
    in_first_halves = [
        our_place
        for our_place, their_place in common
        if 2 * our_place < len(ours) and 2 * their_place < len(others)
    ]
    early = 2 * len(in_first_halves) / len(ours)
    least = max(LEAST_CORRELATION, LEAST_SIGMAS / len(common) ** 0.5)
    is_alike = early >= LEAST_EARLY and correlation(*zip(*common, strict=True)) >= least
    return share if is_alike and share >= LEAST_COMMON else 0.0
