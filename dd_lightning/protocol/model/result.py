"""A run's *result* is the model that `fit` has left at the learner that has trained most.

It travels only if it is not the merged model, as after the swap of an average. A released learner
offers it, and the syncer confirms each part that it has stored. It enters no merge and no resume.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator
from typing import Any

from dd_lightning.protocol.actions import ResultHead, StoreResult
from dd_lightning.protocol.members import FINISHING, Member
from dd_lightning.protocol.messages import ResultPart, ResultWanted
from dd_lightning.protocol.run_parts import Tokens
from dd_lightning.protocol.run_state import SyncerPlugin

PART_BYTES = 64 << 10  # each part is a sign of life, so a thin link must bring one within a lease
MOST_IN_FLIGHT = 128  # parts
CUT_OFF = (
    "learner {learner} has left before the model that its `fit` has left had arrived. Save that "
    "model in the script, or take the merged weights with `export --merged`"
)


def merged_tokens(tokens: Tokens, learner: str, fragments: int) -> int:
    """Return a measure of how much of a learner's training is in the model."""
    return sum(row["merged"] for row in tokens.ledger(learner, fragments))


def has_trained_most(tokens: Tokens, learner: str, others: Iterable[str], fragments: int) -> bool:
    """Return whether none of the others has trained more. Of equals, the first by name counts."""
    names = sorted({learner, *others})
    return learner == max(names, key=lambda name: merged_tokens(tokens, name, fragments))


class ResultSender:
    """The learner's side. Its methods return the messages to send.

    Args:
        parts: the result's bytes, which are read only once the syncer wants them.
    """

    def __init__(self, total: int, parts: Iterator[bytes]) -> None:
        self.confirmed = 0  # bytes
        self._total = total
        self._parts = parts
        self._sent = 0
        self._in_flight: deque[ResultPart] = deque()

    @property
    def is_done(self) -> bool:
        """Whether the syncer has all, or wants none."""
        return self.confirmed >= self._total

    def ask(self) -> list[ResultPart]:
        """Offer the result, or ask whether all that was sent has arrived."""
        return [ResultPart(generation=0, offset=self._sent, total=self._total, data=b"")]

    def heard(self, wanted: ResultWanted) -> list[ResultPart]:
        """Take in the syncer's answer."""
        self.confirmed = max(self.confirmed, wanted.offset)
        while self._in_flight and self._in_flight[0].offset < self.confirmed:
            self._in_flight.popleft()
        parts = list(self._in_flight) if wanted.is_lost else []
        parts = parts[:1] + parts  # without the first, the others are of no use
        while len(self._in_flight) < MOST_IN_FLIGHT and self.confirmed <= self._sent < self._total:
            data = next(self._parts)
            parts.append(ResultPart(generation=0, offset=self._sent, total=self._total, data=data))
            self._in_flight.append(parts[-1])
            self._sent += len(data)
        return parts


class ResultCollector(SyncerPlugin):
    """The syncer's side: takes the result of the finished learner that has trained most."""

    def __init__(self) -> None:
        self.handlers = {ResultPart: self._take}
        self._sender: Member | None = None
        self._total = 0
        self._received = 0

    def after_event(self, now: float) -> None:
        if self._sender is not None and not self._sender.live:
            if self._received < self._total:
                text = CUT_OFF.format(learner=self._sender.learner)
                self.run.warn_once(text, text)
            self._sender = None

    def _take(self, member: Member, part: ResultPart, _: Any, now: float) -> None:
        run = self.run
        if member is not self._sender and not part.offset and self._wants(member):
            self._begin(member, part.total)
        if member is not self._sender:
            run.say(member.session, ResultWanted(generation=member.generation, offset=part.total))
            return
        if part.offset == self._received and 0 < len(part.data) <= self._total - part.offset:
            self._received += len(part.data)
            run.actions.append(StoreResult(part.data, is_last=self._received == self._total))
        is_lost = not part.data and part.offset > self._received
        run.say(member.session, ResultWanted(member.generation, self._received, is_lost))

    def _wants(self, member: Member) -> bool:
        run = self.run
        finished = run.exits.finished | {other.learner for other in run.in_state(FINISHING)}
        is_first = has_trained_most(run.tokens, member.learner, finished, len(run.versions))
        return is_first and member.released and not member.is_after_end

    def _begin(self, member: Member, total: int) -> None:
        run = self.run
        self._sender = member
        self._total = total
        self._received = 0
        tokens = merged_tokens(run.tokens, member.learner, len(run.versions))
        head = ResultHead(run.run_id, member.learner, tokens, run.epoch, run.merges)
        run.actions.append(StoreResult(b"", head=head))
