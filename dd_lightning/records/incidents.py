"""What went wrong with a run's model, for its summary: faulty learners, rollbacks, and ruin."""

from __future__ import annotations

import math
from typing import Any

from dd_lightning.records.follower import savable
from dd_lightning.records.tape import Event, Observer, finite

CLEARLY_WORSE = 0.03  # of the best loss, or of its distance from the first one if that is larger
# the settings after whose change validation losses may not compare with earlier ones
VALIDATION_DATA = [
    f"task.data.{key}" for key in ("validation", "train", "path", "source", "text_field")
]


@savable
class Incidents(Observer):
    """Collects the summary's fields on ruin, the guard, rollbacks and changed settings."""

    def __init__(self) -> None:
        self.forgotten_reloads = 0
        self._ruined = ""
        self._best: dict[str, Any] = {}  # the lowest validation loss, and where it was measured
        self._guard: dict[str, dict[str, Any]] = {}
        self._rollbacks: list[dict[str, Any]] = []
        self._changes: list[dict[str, Any]] = []
        self._taken: list[dict[str, Any]] = []

    def on_layout(self, event: Event) -> None:
        self._ruined = ""  # each start of the syncer writes this row, then its checkpoint's verdict

    def on_ruined(self, event: Event) -> None:
        self._ruined = event["text"]

    def on_evaluation(self, event: Event) -> None:
        loss = finite(event["loss"])
        if loss is not None and loss < self._best.get("loss", math.inf):
            self._best = {"loss": loss, "file": event["file"], "step": event.get("run_step")}

    def on_guard(self, event: Event) -> None:
        row = self._guard.setdefault(event["learner"], {"reloads": 0})
        if not event["kept_out"]:
            row["reloads"] += 1
        row["kept_out"] = event["kept_out"]

    def on_forgotten(self, event: Event) -> None:
        self.forgotten_reloads += self._guard.pop(event["learner"], {}).get("reloads", 0)

    def on_rollback(self, event: Event) -> None:
        self._rollbacks.append({name: event[name] for name in ("t_s", "from_step", "to_step")})
        self._best = {}  # it may have been undone

    def on_setting(self, event: Event) -> None:
        names = ("t_s", "resumed_from", "key", "old", "new")
        self._changes.append({name: event[name] for name in names})
        if event["key"] in VALIDATION_DATA:
            self._best = {}

    def on_settings_taken(self, event: Event) -> None:
        self._taken.append({name: event[name] for name in ("t_s", "step", "learner", "keys")})

    def summary(self, initial: float | None, evaluation: Event) -> dict[str, Any]:
        """Return the fields that are not empty.

        Args:
            initial: the validation loss of the first weights.
            evaluation: the newest one. It also sees what happened in the last steps.
        """
        ruined = self._ruined
        last = finite(evaluation["loss"])
        if not ruined and initial is not None and evaluation.get("final"):
            said = "the model looks ruined: its validation loss"
            is_same_data = all(change["key"] not in VALIDATION_DATA for change in self._changes)
            if last is None:
                ruined = f"{said} is not finite"
            elif last > 2 * initial > 0 and is_same_data:
                ruined = f"{said} has risen from {initial:.3g} to {last:.3g}"
        worsened = self._worsened(initial, last) if evaluation.get("final") else ""
        fields = {"ruined": ruined, "worsened": worsened}
        records = {"guard": self._guard, "rollbacks": self._rollbacks, "changes": self._changes}
        records["changes_taken"] = self._taken
        return {name: value for name, value in (fields | records).items() if value}

    def _worsened(self, initial: float | None, last: float | None) -> str:
        """Return a sentence that names earlier weights, if they were clearly better."""
        if last is None or not self._best:
            return ""
        best = self._best["loss"]
        step = self._best["step"]
        if last - best <= CLEARLY_WORSE * max(abs(best), (initial or best) - best):
            return ""
        where = f"checkpoint {self._best['file']}" if step is None else f"step {step} (not saved)"
        return f"its final validation loss of {last:.3g} is above the {best:.3g} of {where}"
