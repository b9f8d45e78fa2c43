"""The interface of a check, and what a check is given."""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from torch import nn
from torch.optim import Optimizer

from dd_lightning.learner.checks.guard import guarded
from dd_lightning.learner.state.set_by_script import SetByScript
from dd_lightning.protocol.config import AlgorithmConfig
from dd_lightning.protocol.messages import MOST_REMARK_CHARACTERS, Message, Remark, TensorInfo

log = logging.getLogger(__name__)

Closure = Callable[..., Any]
_FAILED = object()


@dataclass(frozen=True, slots=True)
class Training:
    """The training that is checked, as rank 0 sees it once the global weights are loaded."""

    module: nn.Module
    optimizers: Sequence[Optimizer]
    tensors: Sequence[TensorInfo]  # as the join stated them
    algorithm: AlgorithmConfig
    is_first: bool  # this process has not trained in the run before
    say: Callable[[Message], None]  # sends to the syncer
    set_by_script: SetByScript  # for the uploads to name

    def warn(self, text: str) -> None:
        """Log a warning, and add it to the run's warnings."""
        warn(text, self.say)


def warn(text: str, say: Callable[[Message], None]) -> None:
    """Log a warning, and send it to the syncer."""
    log.warning("%s", text)
    say(Remark(generation=0, text=text[:MOST_REMARK_CHARACTERS]))


class Check:
    """Follows a training. A check is made right before the first forward pass, and overrides the
    events that it needs. The events of a step must not wait for the device."""

    subject = "the model"  # what the log names if the check fails
    has_failed = False

    def run(self, event: Callable[..., Any], *arguments: Any) -> Any:
        """Call one of this check's methods under the guard. After a failure, return None always."""
        if self.has_failed:
            return None
        result = guarded(self.subject, _FAILED, event, *arguments)
        self.has_failed |= result is _FAILED
        return None if self.has_failed else result

    def before_step(self, closure: Closure | None) -> Closure | None:
        """Run before an optimizer step, and return the closure that the step is to use."""
        return closure

    def after_step(self) -> None:
        """Run after the optimizer has changed the weights."""

    def after_merges(self) -> None:
        """Run after the step boundary, which may have written merges into the weights."""
