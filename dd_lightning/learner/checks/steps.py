"""Finds training that the learner cannot count, and that would therefore never be merged."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from dd_lightning.errors import SettingError
from dd_lightning.learner.checks.last_weights import Trail
from dd_lightning.learner.optimizers import take_last_stepped
from dd_lightning.learner.state.entries import stepping

UNCOUNTED = (
    "the optimizer steps without a call of the model itself (only of its parts or methods?), so "
    "no inputs are seen, and each such step counts as one token. Where learners differ in their "
    "batch sizes, compute the loss through `model(...)`."
)
NEVER_STEPPED = (
    "this learner saw batches but no step of its optimizer, so none of its training is merged. "
    "Give it the optimizer whose `step()` is called: of a wrapper such as SAM, the inner one."
)
UNKNOWN_OPTIMIZER = (
    "the model is trained by an optimizer ({name}) that the learner does not know, so these steps "
    "are neither counted nor merged. Hand a new optimizer over: by `learner.use(optimizer, "
    "scheduler)`, by `fabric.setup_optimizers`, or in `trainer.optimizers`. Of a wrapper such as "
    "SAM, give the inner one."
)
MOST_UNKNOWN = 50  # steps of such an optimizer in a row; fewer may be an inner loop
NO_STEP = (
    "the learner's optimizer has made no step in {count} calls of `step`: give the Learner the "
    "optimizer that the loop steps. If a gradient scaler skips them, the weights have overflowed."
)
OVERFLOWED = (
    "{count} steps in a row were skipped, since their gradients overflowed in 16 bits: the weights "
    "of this learner are of no use any more. Start it again without its checkpoint, and it takes "
    "over the global ones; precision=bf16-mixed does not overflow."
)
OUTSIDE_GRAPH = (
    "Such steps can be neither counted nor merged. Capture only the forward and backward passes, "
    "and call `optimizer.step()` outside the graph (in torchtitan: optim.enable_cuda_graph=False)."
)
CAPTURED = f"the optimizer's step is being captured in a CUDA graph. {OUTSIDE_GRAPH}"
REPLAYED = (
    "the weights have changed with {count} batches in a row, but the learner saw no step of its "
    f"optimizer. Does a CUDA graph replay it? {OUTSIDE_GRAPH}"
)
MOST_REPLAYED = 8  # batches in a row that may change the weights without a step
ROUNDING = 1e-6  # relative; a forward pass that normalizes its weights again moves them by less


def refuse_capture() -> None:
    """Raise SettingError while a CUDA graph is captured, since its replays would call no hook."""
    if torch.cuda.is_initialized() and torch.cuda.is_current_stream_capturing():
        raise SettingError(CAPTURED)


class StepWatch:
    """Raises RuntimeError if batches go by without the optimizer steps that belong to them."""

    def __init__(self, module: nn.Module, warn: Callable[[str], None]) -> None:
        self._module = module
        self._warn = warn
        self._has_stepped = self._has_warned = False
        self._skipped = self._most_accumulated = self._replayed = 0
        self._samples: list[Tensor] = []  # of the weights, after the last boundary without a step
        self._unknown: list[str] = []  # a name for each step of an unknown optimizer, in a row

    def stepped(self, has_batch: bool) -> None:
        """Record a step that counts, and warn once if its batch was not seen."""
        self._most_accumulated = max(self._most_accumulated, self._skipped)
        self._skipped = 0
        self._has_stepped = True
        self._unknown = []
        self._samples = []
        if not has_batch and not self._has_warned:
            self._has_warned = True
            self._warn(UNCOUNTED)

    def skipped(self, most: int | None, has_scaler: bool) -> None:
        """Record a boundary without a step. After `most` in a row, the loop would never end."""
        self._skipped += 1
        if most is not None and self._skipped >= most:
            raise RuntimeError((OVERFLOWED if has_scaler else NO_STEP).format(count=self._skipped))

    def look_for_replays(self, trail: Trail) -> None:
        """Check at a boundary without a step that the batch has left the weights alone.

        This finds a graph that was captured before the learner began. It waits for the device, but
        only once the loop has gone without a step for longer than ever before.
        """
        if self._skipped < self._most_accumulated or len(self._unknown) > 1:
            return
        earlier = self._samples
        self._samples = trail.run(trail.on_host) or []
        moved = [
            now.shape == before.shape and bool((now - before).norm() > ROUNDING * before.norm())
            for before, now in zip(earlier, self._samples, strict=False)
        ]
        have_most_moved = 2 * moved.count(True) > len(moved)
        self._replayed = self._replayed + 1 if have_most_moved else 0
        if self._replayed >= MOST_REPLAYED:
            raise RuntimeError(REPLAYED.format(count=self._replayed))

    def look_for_optimizer(self, known: Sequence[Any]) -> None:
        """Check whether another optimizer has trained the model since the last batch."""
        found = take_last_stepped(self._module)
        if found is not None and found not in map(stepping, known):
            self._unknown.append(type(found).__name__)
        if len(self._unknown) >= MOST_UNKNOWN:
            raise RuntimeError(UNKNOWN_OPTIMIZER.format(name=self._unknown[-1]))

    def ends_without_step(self, has_moved: Callable[[], bool], leads: bool) -> None:
        """Check the batches after the last step. If the weights never changed, only warn."""
        if len(self._unknown) > 1:  # the first may be a wrapper's, around the last counted step
            raise RuntimeError(UNKNOWN_OPTIMIZER.format(name=self._unknown[-1]))
        if not self._has_stepped and has_moved():
            raise RuntimeError(NEVER_STEPPED)
        if not self._has_stepped and leads:
            self._warn(NEVER_STEPPED)
