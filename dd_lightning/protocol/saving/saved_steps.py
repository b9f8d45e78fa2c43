"""Reads from a checkpoint's state where its weights fall short of its step.

`export`, `rollback` and a resume tell the user that. This file needs no torch.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any


def flaws(state: Mapping[str, Any]) -> list[str]:
    """Return a sentence for each way in which a checkpoint's fragments are not of one step."""
    said = []
    if state.get("is_mixed"):
        steps = sorted({*state.get("fragment_steps", ())}) or "before and after an outage"
        said.append(f"it was saved during a recovery, so its fragments are of the steps {steps}")
    for step, reached in sorted({(gap[1], gap[2]) for gap in state["gaps"]}):
        said.append(f"some or all of its fragments lack the steps from {step} to {reached}")
    return said
