"""Lets a training go on in the same process after Ctrl-C or an error, as in a notebook."""

from __future__ import annotations

import threading
import weakref
from collections.abc import Sequence
from typing import Any

from torch.optim import Optimizer

from dd_lightning.learner.options import Identity
from dd_lightning.learner.state.entries import stepping

REPLACED = (
    "a newer Learner of this process has taken this one's place in the run. A script has one "
    "learner at a time: to train several models, give it a module that holds them all."
)
_STATES: weakref.WeakKeyDictionary[Optimizer, dict[str, Any]] = weakref.WeakKeyDictionary()


class _Joined(threading.local):
    def __init__(self) -> None:
        self.learners: dict[Identity, Any] = {}


JOINED = _Joined()  # Fabric and Hugging Face's Trainer do not tell their learner of an interrupt


def in_any_run(state: dict[str, Any]) -> dict[str, Any]:
    """Return a learner's state without its run's id, since the syncer may have ended meanwhile."""
    return state | {"run_id": ""}


def keep_state(optimizers: Sequence[Any], state: dict[str, Any]) -> None:
    """Keep the state of an interrupted learner for as long as its optimizer exists."""
    if optimizers and state["step"]:
        _STATES[stepping(optimizers[0])] = in_any_run(state)


def kept_state(optimizers: Sequence[Any]) -> dict[str, Any] | None:
    """Return the state at which a training with these optimizers was interrupted, if one was."""
    return _STATES.get(stepping(optimizers[0])) if optimizers else None


def forget_state(optimizers: Sequence[Any]) -> None:
    """Drop the kept state, since the training has gone on."""
    if optimizers:
        _STATES.pop(stepping(optimizers[0]), None)
