"""Watches the training losses. If one learner's stays far above its past, that learner is named;
if everybody's does, the run is ruined. Neither changes what is merged."""

from __future__ import annotations

import math
from dataclasses import asdict, dataclass
from typing import Any

from dd_lightning.protocol.members import Member
from dd_lightning.protocol.safeguards.health import WatchedRun

RUINED = "ruined"
WINDOW = 20  # steps, whose median loss is one sample
STAYS = 3  # high samples in a row
NOISE = 4.0  # interquartile ranges of a window by which a loss may rise
LEAST_PROGRESS = 0.2  # share of the first loss; one that never fell so far may rise, as a GAN's
EXPLODED = 10.0  # times the first loss: too much for any loss


@dataclass(slots=True)
class _Curve:
    """The samples of one learner's loss."""

    step: int = 0  # the learner's, at the last sample
    last: float = math.inf
    best: float = math.inf
    spread: float = 0.0  # moving average of the interquartile range, while the loss is not high
    sound_at: int = 0  # the run's step when the last window that was not high began
    clock: int = 0  # the run's step at the last sample
    high: int = 0  # samples in a row

    def __str__(self) -> str:
        if not math.isfinite(self.last):
            return "is not finite"
        return f"has risen from {self.best:.3g} to {self.last:.3g}"


class LossWatch:
    """Samples the losses that learners report.

    Attributes:
        ruined: a sentence that says why the run is ruined, or "".
    """

    def __init__(self, run: WatchedRun) -> None:
        self.run = run
        self.ruined = ""
        self._first: float | None = None  # the run's first loss
        self._curves: dict[str, _Curve] = run.by_learner({})

    def reported(self, member: Member) -> None:
        """Take a sample, if the learner has made a window of steps since the last."""
        curve = self._curves.setdefault(member.learner, _Curve())
        if self._first is None and member.losses and math.isfinite(member.losses[0]):
            self._first = member.losses[0]
        if not member.losses or abs(member.step - curve.step) < WINDOW:
            return
        losses = sorted(loss if math.isfinite(loss) else math.inf for loss in member.losses)
        low, curve.last, high = (losses[len(losses) * quarter // 4] for quarter in (1, 2, 3))
        if self._is_far_above(curve):
            curve.high += 1
        else:
            curve.high = 0
            curve.best = min(curve.best, curve.last)
            curve.sound_at = curve.clock
            spread = min(high - low, 4 * (curve.last - low))  # the window may end in a jump
            curve.spread += (spread - curve.spread) * (0.25 if curve.spread else 1.0)
        curve.step = member.step
        curve.clock = min(self.run.progress, member.pace.position)
        self._judge(member.learner)

    def has_new_data(self, member: Member) -> None:
        """Forget the learner's past losses, unless they had risen before its data changed."""
        curve = self._curves.get(member.learner)
        if curve and not self.is_high(member.learner):
            curve.step = member.step
            curve.best = math.inf
            curve.spread = 0.0
            curve.high = 0

    def is_high(self, learner: str) -> bool:
        """Return whether the learner's loss stays far above its past."""
        return learner in self._curves and self._curves[learner].high >= STAYS

    def state(self) -> dict[str, Any]:
        """Return plain values for a checkpoint."""
        curves = {learner: asdict(curve) for learner, curve in self._curves.items()}
        return {RUINED: self.ruined, "first": self._first, "curves": curves}

    def restore(self, state: dict[str, Any]) -> None:
        """Continue from `state()`."""
        self._first = state["first"]
        self._curves |= {name: _Curve(**row) for name, row in state["curves"].items()}
        self.declare(state[RUINED])

    def declare(self, ruined: str) -> None:
        """Declare the run ruined for this reason.

        An empty reason declares that it has recovered.
        """
        if bool(ruined) == bool(self.ruined):
            return
        self.ruined = ruined
        self.run.write_row(RUINED, text=ruined)
        if ruined:
            self.run.report_problem(RUINED, ruined)
        else:
            self.run.end_problem(RUINED, "the training loss has come down again")

    def _is_far_above(self, curve: _Curve) -> bool:
        """Return whether the loss has doubled, and has lost half of the run's progress."""
        if not math.isfinite(curve.last):
            return True
        first = self._first or 0.0
        progress = first - curve.best
        allowed = progress / 2 if progress > LEAST_PROGRESS * abs(first) else EXPLODED * abs(first)
        return curve.last - curve.best > max(allowed, abs(curve.best), NOISE * curve.spread)

    def _judge(self, learner: str) -> None:
        run = self.run
        curve = self._curves[learner]
        key = f"loss {learner}"
        if not curve.high:
            run.end_problem(key)
            self.declare("")
        if curve.high < STAYS:
            return
        known = (self._curves.get(name) for name, peer in run.members.items() if peer.live)
        others = [other for other in known if other and other is not curve and other.step]
        if all(other.high for other in others):
            step = min(watched.sound_at for watched in (curve, *others))
            self.declare(
                f"the model looks ruined: the training loss {curve}, and no learner's is sound. "
                f"`dd-lightning rollback RUN --to-step {step}` goes back to before that"
            )
        elif any(not other.high and other.sound_at > curve.sound_at for other in others):
            run.report_problem(
                key,
                f"the loss of learner {learner} {curve}, while the others' has not risen. Its work "
                "is still merged: check its data and its learning rate",
            )
