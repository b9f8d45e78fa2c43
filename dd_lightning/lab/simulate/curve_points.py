"""`evaluate.points`: when a simulated run measures its validation loss between checkpoints.

These evaluations read the weights in memory and take no virtual time, so they change no result.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from dd_lightning.experiment.settings.experiment import Experiment

DEFAULT_POINTS = 10
SMALL_MODEL = 10_000_000  # parameters; a larger model's evaluations would take too long unasked


class CurvePoints:
    """Spreads evaluations evenly over the run's steps. The final evaluation is the last of them.

    Args:
        count_weights: gives the model's size. With it, a small model gets points by default.
    """

    def __init__(
        self, experiment: Experiment, count_weights: Callable[[], int] | None = None
    ) -> None:
        self._points = experiment.evaluate.points
        self._count_weights = count_weights
        self._max_steps = experiment.trainer["max_steps"]
        self._budget = experiment.syncer.budget_tokens
        self._made = 0
        self._tokens = 0.0

    def due(self, step: int, tokens: float, now_s: float) -> dict[str, Any] | None:
        """Return the name and position of an evaluation that is due now, or None.

        An evaluation is due only just after a merge, since the global weights lag behind `step`
        between merges.
        """
        if self._points is None:
            is_small = self._count_weights is not None and self._count_weights() <= SMALL_MODEL
            self._points = DEFAULT_POINTS if is_small else 0
        has_merged = tokens > self._tokens
        self._tokens = tokens
        done, whole = (tokens, self._budget) if self._budget else (step, self._max_steps)
        number = int(self._points * done // whole)
        is_new_point = self._made < number < self._points
        if not has_merged or not is_new_point:
            return None
        self._made = number
        position = {"run_step": step, "tokens_merged": tokens, "checkpoint_t_s": now_s}
        return {"name": f"point-{number}", **position}
