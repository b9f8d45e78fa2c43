"""Times the upload of a run's first weights, and finds a learner that can upload them faster.

The learner that joins first is asked for the weights, whatever its link. If that is going to take
long, every other learner sends one fragment as a probe. A much faster learner takes over, provided
that all its fragments have the same checksums: the first learner may be the only one that has
loaded some pretrained part.
"""

from __future__ import annotations

import math
from collections.abc import Iterable

from dd_lightning.protocol.layout import first_fragment_wait_s
from dd_lightning.protocol.members import Member
from dd_lightning.protocol.messages import Initial, SendInitial, Stay
from dd_lightning.protocol.run_state import RunState

WORTH_PROBING_S = 10.0  # an upload that ends sooner than this is left alone
SPEEDUP = 2.0  # a learner takes over if it finishes this many times sooner


class FirstUpload:
    """Follows the upload of the learner `run.first_weights.learner`."""

    def __init__(self, run: RunState) -> None:
        self.run = run
        self._digests: dict[int, str] = {}  # of the uploaded fragments
        self._fragment_s = math.inf  # the shortest time that one of them took
        self._probed_s: dict[str, float] = {}  # when each process was asked for a probe
        self._given_up: tuple[str | None, dict[int, str]] = None, {}  # an uploader, its checksums
        self._told_s = 0.0

    @property
    def patience_s(self) -> float:
        """The time allowed for one fragment: what the thinnest link needs, as the learners allow.
        Asking again any sooner would send a second copy behind one that is under way."""
        return first_fragment_wait_s(sum(self.run.elements), len(self.run.elements))

    def restart(self) -> None:
        """Forget the upload so far, because another process begins it again."""
        if self._digests:
            first = self.run.members.get(self.run.first_weights.learner or "")
            known = (first.own_digests if first else {}) | self._digests
            self._given_up = self.run.first_weights.learner, known
        self._digests.clear()
        self._fragment_s = math.inf

    def advanced(self, message: Initial, others: Iterable[Member], now: float) -> None:
        """Count a new fragment, renew the learners' waits, and probe `others` if the upload
        is going to take long."""
        run = self.run
        self._digests[message.fragment] = message.payload.digest
        first, known = self._given_up
        is_other = known.get(message.fragment) not in (None, message.payload.digest)
        if is_other and first != run.first_weights.learner:
            run.warn_once(
                "first weights replaced",
                f"learner {first} was lost while it uploaded the first weights, and the different "
                f"ones of learner {run.first_weights.learner} replace them. If only learner "
                f"{first} had loaded pretrained weights, start the run again",
            )
        self._fragment_s = min(self._fragment_s, now - run.first_weights.heard_s)
        if now >= self._told_s + run.config.timeouts.heartbeat:
            self._told_s = now
            for member in run.live:
                run.say(member.session, Stay(generation=member.generation))
        # The first fragment says nothing about the link: its time includes the user's hooks.
        if len(self._digests) < 2 or self._remaining_s < WORTH_PROBING_S:
            return
        for member in others:
            if member.join.incarnation not in self._probed_s:
                self._probed_s[member.join.incarnation] = now
                probe = SendInitial(generation=member.generation, fragments=(message.fragment,))
                run.say(member.session, probe)

    def is_overtaken_by(self, member: Member, probe: Initial, now: float) -> bool:
        """Return whether the learner whose probe has arrived should take over the upload."""
        run = self.run
        asked_s = self._probed_s.get(member.join.incarnation)
        if asked_s is None or probe.fragment not in self._digests:
            return False
        if SPEEDUP * (now - asked_s) * len(run.versions) >= self._remaining_s:
            return False
        slow = (
            f"learner {run.first_weights.learner} needs {self._remaining_s:.0f} s more to upload "
            f"the first weights. Learner {member.learner} has a faster link"
        )
        first = run.members[run.first_weights.learner or ""].own_digests
        if len(first) < len(run.versions) or not member.own_digests:
            return False  # the checksums of a small model are not asked for
        if member.own_digests == first and probe.payload.digest == self._digests[probe.fragment]:
            run.note(f"{slow} and takes over")
            return True
        run.note(
            f"{slow}, but other weights. For a quicker start, start it first, or build the model "
            "with the same seed everywhere"
        )
        return False

    @property
    def _remaining_s(self) -> float:
        return self._fragment_s * (len(self.run.versions) - len(self._digests))
