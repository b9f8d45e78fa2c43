"""`evaluate.points`: when a simulated run measures its validation loss between checkpoints.

These evaluations read the weights in memory and take no virtual time, so they change no result.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any


class CurvePoints:
    """Spreads evaluations evenly over the run's steps. The final evaluation is the last of them."""

    def __init__(self, values: Mapping[str, Any]) -> None:
        self._points = values["evaluate"].get("points") or 0
        self._max_steps, self._budget = values["trainer"]["max_steps"], values["budget"]["tokens"]
        self._made = 0
        self._tokens = 0.0

    def due(self, step: int, tokens: float, now_s: float) -> dict[str, Any] | None:
        """Return the name and position of an evaluation that is due now, or None.

        An evaluation is due only just after a merge, since the global weights lag behind `step`
        between merges.
        """
        has_merged, self._tokens = tokens > self._tokens, tokens
        done, whole = (tokens, self._budget) if self._budget else (step, self._max_steps)
        number = int(self._points * done // whole)
        if not has_merged or not self._made < number < self._points:
            return None
        self._made = number
        position = {"run_step": step, "tokens_merged": tokens, "checkpoint_t_s": now_s}
        return {"name": f"point-{number}", **position}
