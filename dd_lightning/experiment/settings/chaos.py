"""The fault plan of a run, from the settings `chaos`: checked as a whole before anything starts.

A plan is a list of faults (`chaos.faults`). It may also have one fault of a preset (`chaos.kind`
and its settings), or else a Poisson process that draws further ones (`chaos.poisson`).
"""

from __future__ import annotations

import math
import os
import sys
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import takewhile
from pathlib import Path
from random import Random
from typing import Annotated, Any, Literal

from msgspec import Meta, Struct

from dd_lightning.algorithm.checks import refuse
from dd_lightning.experiment.settings.faults import (
    BY_PROXY,
    KINDS,
    MOVES,
    Fault,
    read_fault,
    read_kind,
    read_target,
)
from dd_lightning.experiment.settings.moves import Move, check_turns, moves_of
from dd_lightning.settings.fields import ReadAs
from dd_lightning.settings.reading import check_keys, read_struct
from dd_lightning.syncer.folder import list_checkpoints

Positive = Annotated[float, Meta(gt=0)]


MOST_TOLD = 20  # planned faults that a launch lists
VERSION_0 = "-0.ckpt"  # how the name of the initial values' checkpoint ends


class PoissonSettings(Struct, frozen=True, kw_only=True):
    """The settings `chaos.poisson.*` of faults that are drawn at random."""

    mean_s: Positive | None = None
    """The mean seconds between two faults. With `null`, they follow from `per_run`."""
    per_run: Positive = 3.0
    """The run has about this many faults."""
    faults: Annotated[list[Any], Meta(min_length=1)]
    """Each fault is drawn from this list by its `weight`. Add `target: 1` to fix the learner."""


class ChaosSettings(Struct, frozen=True, kw_only=True):
    """`chaos.*`, but for the settings of a single fault.

    A fault whose moment comes before the syncer's first checkpoint waits for that. One for which
    too little time is left does not happen.
    """

    name: Annotated[str, Meta(min_length=1)]
    """The name of these faults in reports."""
    faults: list[Any] | None = []
    """The planned faults, such as `[{kind: kill, target: 1, at_step: 200}]`, or a CSV file with
    those keys as its columns. docs/experiments.md lists the kinds."""
    must_fire: bool = True
    """Whether the run fails if a planned fault does not happen. A CSV file turns that off, and
    joins and leaves never count."""
    not_before: Literal["first_checkpoint", "start"] = "first_checkpoint"
    """Faults may happen after the syncer's `first_checkpoint`, or from the `start`."""
    min_left_s: Annotated[float, Meta(ge=0)] = 0.0
    """No fault happens in this many last seconds of training."""
    seed: Annotated[int, Meta(ge=0)] | None = None
    """The seed of random faults. `null` means the run's seed."""
    poisson: Annotated[dict[str, Any] | None, ReadAs(PoissonSettings)] = None

    @property
    def since(self) -> str:
        """From when on faults may happen, in words."""
        waits = self.not_before == "first_checkpoint"
        return "the syncer's first checkpoint" if waits else "the start"


# --- A Poisson process of faults: gaps, kinds and targets are drawn from one seed -----------------


class Choice(Struct, frozen=True):
    """One kind of fault that may be drawn."""

    kind: str
    options: dict[str, Any]
    target: str | None  # None: a learner, each equally likely
    weight: Positive = 1.0  # how often it is drawn, compared with the others


@dataclass(frozen=True, slots=True)
class PoissonPlan:
    """What is drawn, and how often.

    Args:
        mean_s: between two faults; None: `per_run` faults in the time in which they may happen.
        first: number of the first drawn fault.
    """

    choices: Sequence[Choice]
    learners: Sequence[str]
    seed: int
    mean_s: float | None
    per_run: float
    first: int

    def scaled(self, window_s: float) -> float:
        """Mean seconds between two faults, where faults may happen for `window_s`."""
        return self.mean_s if self.mean_s is not None else window_s / self.per_run

    def draw(self, mean_s: float) -> Iterator[tuple[float, Fault]]:
        """Without end: (seconds since the process began, fault); the same for the same seed."""
        rng = Random(f"chaos:{self.seed}")
        at_s, number = 0.0, self.first
        weights = [choice.weight for choice in self.choices]
        while True:
            at_s += mean_s * rng.expovariate(1.0)
            (choice,) = rng.choices(self.choices, weights)
            drawn = rng.choice(self.learners)  # drawn always: a fixed target changes nothing else
            target = choice.target or drawn
            yield at_s, Fault(number, choice.kind, target, poisson=mean_s, options=choice.options)
            number += 1


def _read_poisson(
    values: Mapping[str, Any], learners: Sequence[str], seed: int, first: int
) -> PoissonPlan:
    given = read_struct(PoissonSettings, values, "chaos.poisson.")
    choices = []
    for index, entry in enumerate(given.faults):
        where = f"chaos.poisson.faults[{index}]."
        kind, options = read_kind(entry, where, ("target", "weight"))
        if kind in MOVES:
            raise refuse(f"{where}kind", kind, "any other in a Poisson process", "Draw a kill.")
        target = entry.get("target")
        if target is not None or KINDS[kind].of_syncer:
            target = read_target(kind, target, learners, where)
        choice = {"kind": kind, "target": target, "options": options}
        choice |= {"weight": entry["weight"]} if "weight" in entry else {}
        choices.append(read_struct(Choice, choice, where))
    return PoissonPlan(choices, tuple(learners), seed, given.mean_s, given.per_run, first)


# --- The plan -------------------------------------------------------------------------------------


CAP_SYS_ADMIN = 21  # Linux's number for the right to mount


@dataclass(frozen=True, slots=True, kw_only=True)
class RunShape:
    """What a plan must fit.

    Args:
        spare: the further learners that may join.
        max_steps: of a learner; infinite where that is not known.
        step_floor_s: no step is shorter; 0 where that is not known.
        first_checkpoint_s: about when the syncer's first checkpoint is due.
        virtual: processes and disk are simulated, so nothing is asked of this machine.
    """

    learners: tuple[str, ...]
    spare: tuple[str, ...] = ()
    seed: int = 0
    max_steps: float
    step_floor_s: float = 0.0
    first_checkpoint_s: float = 0.0
    virtual: bool = False
    syncers: int = 1


@dataclass(frozen=True, slots=True)
class FaultPlan:
    """What is to fail in a run."""

    settings: ChaosSettings
    run: RunShape
    faults: tuple[Fault, ...] = ()
    poisson: PoissonPlan | None = None

    @classmethod
    def load(cls, values: Mapping[str, Any], run: RunShape, more: Sequence[Any] = ()) -> FaultPlan:
        """From the resolved settings `chaos`, with `more` entries at the end of its list.

        Raises:
            ValueError: a setting is wrong, a fault cannot happen in this run, or this machine
                cannot carry it out.
        """
        common, is_single = ChaosSettings.__struct_fields__, "kind" in values
        if not is_single:
            check_keys(values, common, "chaos.")
        given = {key: values[key] for key in common if key in values}
        chaos = read_struct(ChaosSettings, given, "chaos.")
        forms = [key for key in ("kind", "poisson") if values.get(key)]
        if chaos.faults and chaos.name == "none":
            raise refuse("chaos", "none", "plan, since chaos.faults is given", "Add chaos=plan.")
        if len(forms) > 1:
            raise refuse(f"chaos={chaos.name} with", forms, "one of them")
        own = {key: value for key, value in values.items() if key not in common}
        faults = [read_fault(0, own, run.learners, "chaos.")] if is_single else []
        for index, entry in enumerate([*(chaos.faults or ()), *more]):
            is_move = isinstance(entry, Mapping) and entry.get("kind") in MOVES
            learners = (*run.learners, *run.spare) if is_move else run.learners
            faults.append(read_fault(len(faults), entry, learners, f"chaos.faults[{index}]."))
        poisson = None
        if chaos.poisson is not None:
            seed = run.seed if chaos.seed is None else chaos.seed
            poisson = _read_poisson(chaos.poisson, run.learners, seed, len(faults))
        plan = cls(chaos, run, tuple(faults), poisson)
        check_turns(run.learners, plan.moves)
        plan._check_syncers()
        plan._check_times()
        plan._check_machine()
        return plan

    @property
    def name(self) -> str:
        """The choice of the group `chaos`."""
        return self.settings.name

    @property
    def moves(self) -> list[Move]:
        """When learners join and leave."""
        return moves_of(self.faults)

    @property
    def waits_for_checkpoint(self) -> bool:
        """Whether a fault waits for the syncer's first checkpoint. Joins and leaves never do."""
        return bool(self.kinds - {*MOVES}) and self.settings.not_before == "first_checkpoint"

    def must_fire(self, fault: Fault) -> bool:
        """Whether a run fails that ends without this planned fault."""
        return self.settings.must_fire and fault.kind not in MOVES

    def may_fire(self, folder: Path) -> bool:
        """Whether the syncer of the run in `folder` has a checkpoint of merged work, if needed."""
        if self.settings.not_before == "start":
            return True
        found = list_checkpoints(folder / "syncer")
        return any(not path.name.endswith(VERSION_0) for path in found)

    # ------------------------------------------------------------------ what it needs

    @property
    def _possible(self) -> Sequence[Fault | Choice]:
        """What is planned or may be drawn."""
        return (*self.faults, *(self.poisson.choices if self.poisson else ()))

    @property
    def kinds(self) -> frozenset[str]:
        """Every kind that may happen."""
        return frozenset(one.kind for one in self._possible)

    @property
    def kills(self) -> bool:
        """Whether a process may be killed."""
        return not self.kinds.isdisjoint({"kill", "kill_syncer"})

    @property
    def needs_proxy(self) -> bool:
        """Whether learners must be reached through the proxy, under network=none too."""
        return any(KINDS[kind].by == BY_PROXY for kind in self.kinds)

    @property
    def disk_mib(self) -> int | None:
        """Size of the small disk under the syncer's checkpoints; None: the ordinary one."""
        sizes = [one.options["size_mib"] for one in self._possible if one.kind == "full_disk"]
        return max(sizes, default=None)

    # ------------------------------------------------------------------ for the user

    @property
    def window_s(self) -> float | None:
        """How long faults may happen; None: steps must be measured first."""
        run = self.run
        if run.step_floor_s <= 0 or run.max_steps == math.inf:
            return None
        first_s = run.first_checkpoint_s if self.settings.not_before == "first_checkpoint" else 0.0
        return run.max_steps * run.step_floor_s - self.settings.min_left_s - first_s

    def describe(self) -> list[str]:
        """What is planned, a line each; of a Poisson process what is known before the run."""
        lines = [f"chaos {self.name}: {fault.describe()}" for fault in self.faults[:MOST_TOLD]]
        if (untold := len(self.faults) - MOST_TOLD) > 0:
            lines.append(f"chaos {self.name}: and {untold} more faults")
        if self.poisson is None:
            return lines
        since, window_s = self.settings.since, self.window_s
        if window_s is None:
            mean_s = self.poisson.mean_s
            mean = "measured steps decide" if mean_s is None else f"{mean_s:.1f} s"
            return [*lines, f"chaos {self.name}: Poisson faults from {since} on, mean {mean}"]
        mean_s = self.poisson.scaled(window_s)
        early = takewhile(lambda drawn: drawn[0] < window_s, self.poisson.draw(mean_s))
        drawn = [f"{fault.kind} of {fault.role} at {at_s:.1f} s" for at_s, fault in early]
        what = ", ".join(drawn) or f"none within the {window_s:.0f} s that are left for them"
        return [
            *lines,
            f"chaos {self.name}: Poisson faults, mean {mean_s:.1f} s, seconds from {since} on: "
            f"{what} (a clock that stops while no learner steps)",
        ]

    # ------------------------------------------------------------------ checks of the whole

    def _check_syncers(self) -> None:
        """Whether the run has each syncer that is to be killed."""
        for target in (one.target or "" for one in self._possible if one.kind == "kill_syncer"):
            if int(target.partition(" ")[2] or 0) >= self.run.syncers:
                allowed = f"one of the run's {self.run.syncers} syncers, which count from 0"
                raise refuse("chaos.target", target, allowed)

    def _check_times(self) -> None:
        """Whether the run is long enough."""
        run, min_left_s = self.run, self.settings.min_left_s
        for fault in self.faults:
            if fault.at_step is None:
                continue
            where = "chaos." if len(self.faults) == 1 else f"chaos.faults[{fault.number}]."
            if fault.at_step >= run.max_steps:
                raise refuse(f"{where}at_step", fault.at_step, f"below max_steps = {run.max_steps}")
            left_s = (run.max_steps - fault.at_step) * run.step_floor_s
            if run.step_floor_s > 0 and left_s < min_left_s:
                latest = run.max_steps - int(-(-min_left_s // run.step_floor_s))
                raise refuse(
                    f"{where}at_step",
                    fault.at_step,
                    f"at most {latest}, since chaos.min_left_s = {min_left_s:g} s of steps must be "
                    "left when it happens",
                )
        if self.poisson is not None and self.poisson.mean_s is None and run.max_steps == math.inf:
            allowed = "seconds between two faults, where the number of steps is not known"
            raise refuse("chaos.poisson.mean_s", None, allowed)
        if self.poisson is not None and self.window_s is not None and self.window_s <= 0:
            raise refuse(
                "trainer.max_steps",
                run.max_steps,
                f"more steps of {run.step_floor_s:g} s, so that faults may happen between the "
                f"first checkpoint and the last chaos.min_left_s = {min_left_s:g} s",
            )

    def _check_machine(self) -> None:
        """Whether this machine can carry the faults out."""
        if self.disk_mib is not None and not self.run.virtual and not may_mount():
            raise refuse(
                "chaos",
                self.name,
                "on Linux, as root with the right to mount (CAP_SYS_ADMIN)",
                "full_disk fills a real small tmpfs, mounted over the run folder's syncer/.",
            )


def may_mount() -> bool:
    """Whether this process may mount file systems: Linux, root, CAP_SYS_ADMIN."""
    if not sys.platform.startswith("linux") or os.geteuid() != 0:
        return False
    for line in Path("/proc/self/status").read_text().splitlines():
        if line.startswith("CapEff:"):
            return bool(int(line.split()[1], 16) >> CAP_SYS_ADMIN & 1)
    return False
