"""Makes a merge last where something besides the module keeps the weights.

A mixed-precision optimizer steps on master copies and writes them over the parameters, which would
undo every merge. `MasterCopies` finds such copies and moves them with the parameters. `UndoCheck`
ends the training if merges are undone all the same.
"""

from __future__ import annotations

import contextlib
import functools
import os
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from dd_lightning.learner.errors import PrintedAlone
from dd_lightning.learner.shards import local_part
from dd_lightning.learner.transfers import Late
from dd_lightning.learner.watch import sample_of

LOOKS = 12  # first steps after which copies are looked for; Lookahead's equal the weights every 6th
Family = Callable[[Tensor], Any]  # what an optimizer keeps in one place, for a given parameter


class MasterCopies:
    """Tensors in optimizers that equal the module's parameters, but for their precision.

    They are looked for in tables by parameter (`optimizer.state`), in lists and dicts among an
    optimizer's attributes, and among its parameters that are not the module's. Every rank of a
    learner has its own. Torch's optimizers have no copies, and cost nothing here.
    """

    def __init__(self, optimizers: Sequence[Optimizer], parameters: Sequence[Tensor]) -> None:
        self._parameters = list(parameters)
        self._own = {id(parameter) for parameter in parameters}
        self._optimizers = [one for one in _nested(optimizers) if self._may_have_copies(one)]
        self._found: dict[tuple[int, str, Any], Family] = {}
        self._looks = 0
        self.look()

    def _may_have_copies(self, optimizer: Optimizer) -> bool:
        is_torchs = type(optimizer).__module__.startswith("torch.optim.")
        return not is_torchs or any(id(one) not in self._own for one in _stepped(optimizer))

    @torch.no_grad()
    def look(self) -> None:
        """Before the first step, and after each; does nothing after the first few."""
        self._looks += 1
        for optimizer in self._optimizers if self._looks <= LOOKS + 1 else ():
            for (attribute, key), family in self._families(optimizer):
                place = (id(optimizer), attribute, key)
                if place not in self._found and self._are_copies(family):
                    self._found[place] = family

    @contextlib.contextmanager
    def moving(self, parameters: Iterable[Tensor]) -> Iterator[None]:
        """Whatever the block adds to these parameters is added to their copies, whose extra digits
        are kept."""
        pairs = {
            copy.data_ptr(): (copy, own)
            for parameter in (parameters if self._found else ())
            for family in self._found.values()
            for copy, own in _pair(family, parameter)
        }
        for copy, own in pairs.values():
            copy.sub_(own.to(copy.device))
        yield
        for copy, own in pairs.values():
            copy.add_(own.to(copy.device))

    def _families(self, optimizer: Optimizer) -> Iterator[tuple[tuple[str, Any], Family]]:
        for attribute, value in vars(optimizer).items():
            if isinstance(value, Mapping) and any(id(key) in self._own for key in value):
                entries = [one for one in value.values() if isinstance(one, Mapping)]
                for key in {None, *(key for entry in entries for key in entry)}:
                    yield (attribute, key), functools.partial(_in_table, optimizer, attribute, key)
            elif others := [one for one in _tensors_in(value) if id(one) not in self._own]:
                held = [one for one in _stepped(optimizer) if id(one) in self._own]
                for order, parameters in enumerate((held, self._parameters)):
                    yield (attribute, order), _by_shape(others, parameters)

    def _are_copies(self, family: Family) -> bool:
        is_telling = False  # state that is still zero equals a bias that is
        for parameter in self._parameters:
            for copy, own in _pair(family, parameter):
                # 16-bit parameters may be rounded at random
                slack = torch.finfo(own.dtype).eps if own.element_size() < 4 else 0.0
                rounded = copy.to(own.device, own.dtype)
                if not torch.allclose(rounded, own, rtol=slack, atol=0.0):
                    return False
                is_telling = is_telling or bool(own.any())
        return is_telling


def _nested(optimizers: Iterable[Optimizer]) -> list[Optimizer]:
    """With the optimizers that they wrap, each once."""
    found = {id(one): one for one in optimizers}
    for outer in list(found.values()):
        found |= {id(one): one for one in vars(outer).values() if isinstance(one, Optimizer)}
    return list(found.values())


def _stepped(optimizer: Optimizer) -> list[Tensor]:
    return [one for group in optimizer.param_groups for one in group["params"]]


def _in_table(optimizer: Optimizer, attribute: str, key: Any, parameter: Tensor) -> Any:
    entry = getattr(optimizer, attribute).get(parameter)
    if key is None:
        return entry
    return entry.get(key) if isinstance(entry, Mapping) else None


def _tensors_in(value: Any, depth: int = 3) -> Iterator[Tensor]:
    if isinstance(value, Tensor):
        yield from () if torch.nn.parameter.is_lazy(value) else (value,)
    elif depth and isinstance(value, Mapping | list | tuple):
        for one in value.values() if isinstance(value, Mapping) else value:
            yield from _tensors_in(one, depth - 1)


def _by_shape(copies: Sequence[Tensor], parameters: Sequence[Tensor]) -> Family:
    """The n-th copy of a shape belongs to the n-th trained parameter of that shape."""
    left: dict[torch.Size, list[Tensor]] = {}
    for copy in reversed(copies):
        left.setdefault(copy.shape, []).append(copy)
    found = {
        id(one): left[one.shape].pop()
        for one in parameters
        if one.requires_grad and left.get(one.shape)
    }
    return lambda parameter: found.get(id(parameter))


def _pair(family: Family, parameter: Tensor) -> Iterator[tuple[Tensor, Tensor]]:
    """This rank's parts of the parameter's copy and of itself, if it has a copy."""
    copy = family(parameter)
    if isinstance(copy, Tensor) and copy.is_floating_point() and parameter.is_floating_point():
        copy, own = local_part(copy), local_part(parameter)
        if copy.shape == own.shape and copy.data_ptr() != own.data_ptr():
            yield copy, own


# --------------------------------------------------------------------- merges that are undone


class MergesAreUndone(PrintedAlone, RuntimeError):
    """Something writes the former weights back after every merge."""


@dataclass(slots=True)
class _Trial:
    """Samples of one parameter: before a merge, after it, and after each of the next two steps."""

    samples: list[Tensor] = field(default_factory=list)
    verdict: Late | None = None

    def judge(self) -> None:
        """1: the step went back to before the merge, and further than a step goes. -1: the merge
        has lasted. 0: it was too small to tell."""
        before, merged, first, second = self.samples
        back, step = (first - before).norm(), (second - first).norm()
        jump = (first - merged).norm()
        is_undone = (2 * back < jump) & (2 * step < jump)
        self.verdict = Late(is_undone.int() - (2 * jump < back).int())


class UndoCheck:
    """Follows a sample of one parameter through each of a learner's first merges.

    A single trial can mislead, since a module may set some parameter by itself. So it takes three,
    on two parameters if there are two. `DD_CHECK_MERGES=false` switches it off.

    Args:
        find: the parameter that has a name.
        count: of the trained parameters.
    """

    SAMPLE, TRIALS = 256, 96
    UNDONE, LASTED = 3, 6  # so many verdicts settle it

    def __init__(
        self, optimizers: Sequence[Optimizer], find: Callable[[str], Tensor], count: int
    ) -> None:
        self._optimizers = " or ".join(sorted({type(one).__name__ for one in optimizers}))
        self._find, self._count = find, count
        self._trials: dict[str, _Trial] = {}
        self._undone: list[str] = []
        self._lasted = 0
        # L-BFGS runs to a learner's own optimum in one step, wherever it begins
        solves = any(isinstance(one, torch.optim.LBFGS) for one in optimizers)
        is_off = os.environ.get("DD_CHECK_MERGES", "").lower() in ("false", "0")
        self._left = 0 if is_off or solves or not optimizers else self.TRIALS

    @contextlib.contextmanager
    def merging(self, names: Iterable[str]) -> Iterator[None]:
        """The block writes a merge into these parameters."""
        trained = []
        if self._left or self._trials:
            written = {name: self._find(name) for name in names}
            for name in written:
                self._trials.pop(name, None)
            trained = [name for name, one in written.items() if one.requires_grad]
            trained.sort(key=lambda name: -written[name].numel())
        if not trained or not self._left:
            yield
            return
        self._left -= 1
        name = trained[self._left % min(4, len(trained))]
        before = self._sample(name)
        yield
        self._trials[name] = _Trial([before, self._sample(name)])

    def after_step(self) -> None:
        """Raises MergesAreUndone."""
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
        self._lasted += verdict < 0
        self._undone += [name] * (verdict > 0)
        if self._lasted >= self.LASTED:
            self._left = 0
        names = sorted(set(self._undone))
        is_clear = len(self._undone) >= self.UNDONE * (1 + self._lasted)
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
        return sample_of(self._find(name), self.SAMPLE).to(torch.float32, copy=True)
