"""What only experiments need: emulated networks, faults, simulations and reports."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

from dd_lightning.scheduler import RUN_CONFIG


def callbacks_of_script() -> list[Any]:
    """What a run adds to the Trainer of such a script: an entry point that every Trainer calls."""
    if RUN_CONFIG not in os.environ:
        return []
    from dd_lightning.experiment.training.callbacks import AddCallbacks

    return [AddCallbacks(os.environ[RUN_CONFIG])]


def observers_of_script(learner: Any) -> list[Any]:
    """The same for a `Learner` in any other loop: an entry point that it calls in such a script."""
    from dd_lightning.experiment.training.observers import observers_of

    return observers_of(learner, Path(os.environ[RUN_CONFIG]))
