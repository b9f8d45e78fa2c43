"""Ends the training if something writes the former weights back after every merge.

`ModelValues` owns this check, since only it knows which tensors a merge writes.
"""

from __future__ import annotations

import contextlib
import itertools
import os
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field

import torch
from torch import Tensor
from torch.optim import Optimizer

from dd_lightning.learner.checks.base import Check
from dd_lightning.learner.errors import PrintedAlone
from dd_lightning.learner.state.sample import copied_sample
from dd_lightning.learner.transfers import Late


class MergesAreUndone(PrintedAlone, RuntimeError):
    """Something writes the former weights back after every merge."""


@dataclass(slots=True)
class _Trial:
    """Samples of one parameter: before a merge, after it, and after each of the next two steps."""

    samples: list[Tensor] = field(default_factory=list)
    verdict: Late | None = None

    def judge(self) -> None:
        """Set the verdict: 1 if the next step undid the merge, -1 if the merge lasted, and 0 if the
        merge was too small to tell."""
        before, merged, first, second = self.samples
        from_before = (first - before).norm()
        from_merged = (first - merged).norm()
        usual_step = (second - first).norm()
        is_undone = (2 * from_before < from_merged) & (2 * usual_step < from_merged)
        has_lasted = 2 * from_merged < from_before
        # An `if` on these tensors would wait for the device.
        self.verdict = Late(is_undone.int() - has_lasted.int())


class UndoCheck(Check):
    """Follows a sample of one parameter through each of a learner's first merges.

    A single trial can mislead, since a noisy step may undo a merge by chance, and a module may set
    some parameter by itself. So most trials must agree, on two parameters if there are two.
    `DD_CHECK_MERGES=false` switches it off.

    Args:
        find: returns the parameter of a given name.
        count: the number of trained parameters.
    """

    SAMPLE = 256  # elements of a parameter
    TRIALS = 96  # the most merges that are followed
    UNDONE = 6  # the fewest verdicts that prove a write undone
    LASTED = 6  # the fewest that prove it lasting

    def __init__(
        self, optimizers: Sequence[Optimizer], find: Callable[[str], Tensor], count: int
    ) -> None:
        self._optimizers = " or ".join(
            sorted({type(optimizer).__name__ for optimizer in optimizers})
        )
        self._find = find
        self._count = count
        self._trials: dict[str, _Trial] = {}
        self._undone: list[str] = []
        self._lasted = self._judged = 0
        # L-BFGS runs to a learner's own optimum in one step, wherever it begins
        solves = any(isinstance(optimizer, torch.optim.LBFGS) for optimizer in optimizers)
        is_off = os.environ.get("DD_CHECK_MERGES", "").lower() in ("false", "0")
        self._left = 0 if is_off or solves or not optimizers else self.TRIALS

    @contextlib.contextmanager
    def merging(self, names: Callable[[], Sequence[str]]) -> Iterator[None]:
        """Take samples around a `with` block that writes a merge into parameters.

        Args:
            names: returns the names of those parameters, the largest first.
        """
        trained: list[str] = []
        if self._left or self._trials:
            written = names()
            self._trials = {name: t for name, t in self._trials.items() if name not in written}
            candidates = (name for name in written if self._find(name).requires_grad)
            trained = list(itertools.islice(candidates, 4))
        if not trained or not self._left:
            yield
            return
        self._left -= 1
        name = trained[self._left % len(trained)]  # the four largest take turns
        before = self._sample(name)
        yield
        self._trials[name] = _Trial([before, self._sample(name)])

    def after_step(self) -> None:
        """Sample the watched parameters, and raise MergesAreUndone if merges do not last."""
        for name, trial in list(self._trials.items()):
            if trial.verdict is None:
                trial.samples.append(self._sample(name))
                if trial.samples[-1].shape != trial.samples[0].shape:
                    del self._trials[name]
                elif len(trial.samples) == 4:
                    trial.judge()
            if trial.verdict is not None and trial.verdict.has_come:
                del self._trials[name]
                self._count_in(name, trial.verdict.value)

    def _count_in(self, name: str, verdict: int) -> None:
        self._judged += 1
        if verdict < 0:
            self._lasted += 1
        elif verdict > 0:
            self._undone.append(name)
        if self._lasted >= self.LASTED:
            self._left = 0
        names = sorted(set(self._undone))
        is_clear = len(self._undone) >= max(self.UNDONE, self._judged / 2)
        if is_clear and len(names) >= min(2, self._count):
            raise MergesAreUndone(
                f"every merge is undone: the next step puts {', '.join(names)} back to where it "
                f"was, so this learner learns nothing from the others. The optimizer "
                f"({self._optimizers}) or a hook seems to keep master weights of its own. Keep "
                "them in optimizer.state[parameter], where merges reach them, or use "
                "precision=bf16-mixed with a plain optimizer. If this is meant to be, set "
                "DD_CHECK_MERGES=false."
            )

    def _sample(self, name: str) -> Tensor:
        return copied_sample(self._find(name), self.SAMPLE)
