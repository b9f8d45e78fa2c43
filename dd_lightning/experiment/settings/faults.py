"""Every kind of fault: its settings, and who carries it out.

A new kind is a row of `KINDS` and what happens, in the place that its row names:
`FaultCallback._fire` (callback.py), `RunChaos._fire` (injector.py), or the proxy (lab/network).
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Annotated, Any, Literal

from msgspec import Meta, Struct, to_builtins

from dd_lightning.algorithm.checks import check_choice, refuse
from dd_lightning.settings.fields import Seconds
from dd_lightning.settings.reading import check_keys, read_struct

SYNCER = "syncer"  # as a target; all others are learners
Duration = Annotated[float, Meta(gt=0, le=365 * 86400)]  # seconds; the bound refuses infinity
AtLeast1 = Annotated[int, Meta(ge=1)]

# --- Settings of a kind of fault, with their defaults ---------------------------------------------


class NoSettings(Struct, frozen=True):
    """It happens in a moment."""


class Lasts(Struct, frozen=True):
    """It goes on for a while."""

    seconds: Duration = 5.0


class Slow(Lasts, frozen=True):
    factor: Annotated[float, Meta(gt=1, le=1000)] = 4.0  # a step takes so many times as long


class Poison(Struct, frozen=True):
    # nan, huge: all parameters; bit: the top exponent bit of one; rate: the learning rate
    values: Literal["nan", "huge", "bit", "rate"] = "nan"
    factor: Annotated[float, Meta(gt=1, le=1e30)] | None = None  # of huge (10) and rate (100)
    steps: AtLeast1 | None = None  # in a row in which it happens; None: one


class Flap(Struct, frozen=True):
    seconds: Duration = 0.5  # of each cut
    times: Annotated[int, Meta(ge=1, le=1000)] = 5
    every_s: Duration = 1.5


class Bandwidth(Lasts, frozen=True):
    share: Annotated[float, Meta(gt=0, lt=1)] = 0.001  # of the link's bandwidth that is left


class Latency(Lasts, frozen=True):
    rtt_ms: Annotated[float, Meta(gt=0, le=60_000)] = 100.0  # is added to the link's round trip


class Leave(Struct, frozen=True):
    seconds: Duration | None = None  # until it joins again; None: until a `join`, or for good


class Corrupt(Struct, frozen=True):
    seconds: Duration = 2.0
    flips: AtLeast1 | None = None  # at most so many bytes; None: one in each chunk


class FullDisk(Lasts, frozen=True):
    size_mib: AtLeast1 = 64  # of the small disk under the syncer's checkpoints


# --- The kinds ------------------------------------------------------------------------------------


BY_SIGNAL = "signal"  # sent by the learner to itself at its own step, else by the launcher
BY_LEARNER = "learner"  # in the learner's process, at its own step or ordered by the launcher
BY_PROXY = "proxy"  # told by the launcher
BY_LAUNCHER = "launcher"
JOIN, LEAVE = MOVES = ("join", "leave")  # kinds that say when a learner is there; see `moves.py`


@dataclass(frozen=True, slots=True)
class Kind:
    """A kind of fault.

    Args:
        by: who makes it happen.
        command: of the proxy (see `lab/network/link.py`).
        of_syncer: its target is the syncer, else a learner.
    """

    by: str
    settings: type[Struct] = NoSettings
    command: str = ""
    of_syncer: bool = False


KINDS: Mapping[str, Kind] = {
    "kill": Kind(BY_SIGNAL),
    "pause": Kind(BY_SIGNAL, Lasts),
    LEAVE: Kind(BY_LAUNCHER, Leave),  # a preemption: it gets SIGTERM, and saves
    JOIN: Kind(BY_LAUNCHER),
    "slow": Kind(BY_LEARNER, Slow),
    "poison": Kind(BY_LEARNER, Poison),
    "partition": Kind(BY_PROXY, Lasts, "cut"),  # the path to the syncer is cut
    "flap": Kind(BY_PROXY, Flap, "cut"),  # and again and again
    "bandwidth": Kind(BY_PROXY, Bandwidth, "throttle"),
    "latency": Kind(BY_PROXY, Latency, "delay"),
    "corrupt": Kind(BY_PROXY, Corrupt, "corrupt"),
    "kill_syncer": Kind(BY_SIGNAL, of_syncer=True),
    "full_disk": Kind(BY_LAUNCHER, FullDisk, of_syncer=True),
}


# --- One fault of a plan --------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Fault:
    """A planned fault.

    Args:
        number: its name in the files of a run; 0 is the first of the plan.
        target: a learner's id, "syncer", or a further one such as "syncer 1".
        at_step: of `at_learner`, counted as its Trainer counts optimizer steps; or
        at_s: seconds since the run's start; or
        poisson: mean seconds between faults of the Poisson process that drew this one.
        options: the settings of its kind.
    """

    number: int
    kind: str
    target: str
    at_step: int | None = None
    at_learner: str | None = None
    at_s: float | None = None
    poisson: float | None = None
    options: Mapping[str, Any] = field(default_factory=dict)

    @property
    def role(self) -> str:
        """The process that it happens to, as the launcher calls it: "syncer" or "learner 0"."""
        return self.target if KINDS[self.kind].of_syncer else f"learner {self.target}"

    @property
    def planned(self) -> dict[str, Any]:
        """For the tape: {"step": n} (of which `learner`) | {"t_s": s} | {"poisson": mean}."""
        if self.at_step is not None:
            other = {} if self.at_learner == self.target else {"learner": self.at_learner}
            return {"step": self.at_step, **other}
        return {"t_s": self.at_s} if self.at_s is not None else {"poisson": self.poisson}

    @property
    def lasts_s(self) -> float | None:
        """How long it goes on; None: a moment, or until its effect has healed."""
        if self.kind == "flap":
            return (self.options["times"] - 1) * self.options["every_s"] + self.options["seconds"]
        return self.options.get("seconds")

    def describe(self) -> str:
        """In words, for the user."""
        if self.at_step is not None:
            whose = "its" if self.at_learner == self.target else f"learner {self.at_learner}'s"
            when = f"at {whose} step {self.at_step}"
        elif self.at_s is not None:
            when = f"at {self.at_s:g} s"
        else:
            when = f"drawn with a mean of {self.poisson:.1f} s"
        text = f"{self.kind} of {self.role} {when}"
        for name, value in self.options.items():
            if value is not None:
                text += f", {name} {value}" if isinstance(value, str) else f", {name} {value:g}"
        return text


def proxy_command(fault: Fault) -> dict[str, Any]:
    """What the proxy is told."""
    return {"do": KINDS[fault.kind].command, "learner": fault.target, **fault.options}


# --- What became of it ----------------------------------------------------------------------------


AWAY = "its target was away"


@dataclass(frozen=True, slots=True)
class Fired:
    """What became of a fault: when it happened, or `why` it did not."""

    fault: Fault
    fired_s: float | None
    why: str = ""
    step: int | None = None  # of its target, where that carried it out

    def row(self, name: str, now_s: float) -> dict[str, Any]:
        """For the tape.

        Args:
            name: of the plan.
            now_s: the time of one that did not happen.
        """
        fault, lasts_s = self.fault, self.fault.lasts_s
        has_end = self.fired_s is not None and lasts_s is not None
        return {
            "t_s": now_s if self.fired_s is None else self.fired_s,
            "kind": name,
            "action": fault.kind,
            "target": fault.target,
            "planned": fault.planned,
            "fired": self.fired_s,
            "until": self.fired_s + lasts_s if has_end else None,
            "number": fault.number,
            "options": dict(fault.options),
            **({} if self.step is None else {"step": self.step}),
            **({"why": self.why} if self.why else {}),
        }


def fault_rows(
    name: str, planned: Iterable[Fault], fired: Mapping[int, Fired], now_s: float
) -> list[dict[str, Any]]:
    """Rows of all faults, earliest first; `fired` has by number what became of them."""
    missed = {one.number: Fired(one, None, "its moment did not come") for one in planned}
    rows = [one.row(name, now_s) for one in (missed | dict(fired)).values()]
    return sorted(rows, key=lambda row: (row["t_s"], row["number"]))


# --- Reading a fault from the settings ------------------------------------------------------------


class When(Struct, frozen=True):
    """Whom a fault happens to, and when: at a step of a learner, or at a time."""

    target: int | str | None = None
    at_learner: int | str | None = None  # whose step is waited for; None: the target's
    at_step: AtLeast1 | None = None
    at_s: Seconds | None = None  # since the run's start


def read_fault(
    number: int, values: Mapping[str, Any], learners: Collection[str], where: str
) -> Fault:
    """A fault at a step or a time, from its settings.

    Args:
        where: how the settings begin, as "chaos." or "chaos.faults[0].".
    """
    fields = When.__struct_fields__
    kind, options = read_kind(values, where, fields)
    when = read_struct(When, {key: values[key] for key in fields if key in values}, where)
    if (when.at_step is None) == (when.at_s is None):
        given = {"at_step": when.at_step, "at_s": when.at_s}
        raise refuse(f"{where}at_step and at_s", given, "one of the two, the other null")
    if kind in MOVES and when.at_s is None:
        raise refuse(f"{where}at_step", when.at_step, f"null under kind={kind}", "Give at_s.")
    target = read_target(kind, when.target, learners, where)
    if when.at_s is not None:
        if when.at_learner is not None:
            raise refuse(f"{where}at_learner", when.at_learner, "null, where at_s is given")
        return Fault(number, kind, target, at_s=when.at_s, options=options)
    whose = when.at_learner
    if whose is None:
        whose = min(learners, key=int) if KINDS[kind].of_syncer else target
    whose = _check_learner(f"{where}at_learner", whose, learners)
    return Fault(number, kind, target, at_step=when.at_step, at_learner=whose, options=options)


def read_kind(
    values: Mapping[str, Any], where: str, others: Collection[str]
) -> tuple[str, dict[str, Any]]:
    """The kind of a fault and that kind's settings; `others` are keys that may be there too."""
    if not isinstance(values, Mapping):
        raise refuse(where.rstrip("."), values, "a mapping, as {kind: kill, target: 1}")
    kind = check_choice(f"{where}kind", values.get("kind", ""), KINDS)
    settings = KINDS[kind].settings
    check_keys(values, ("kind", *others, *settings.__struct_fields__), where)
    given = {key: values.get(key) for key in settings.__struct_fields__}
    if given.get("values") != given.get("values"):
        given["values"] = "nan"  # Hydra reads chaos.values=nan as the number
    given = {key: value for key, value in given.items() if value is not None}
    options = to_builtins(read_struct(settings, given, where))
    if kind == "flap" and options["every_s"] <= options["seconds"]:
        raise refuse(f"{where}every_s", options["every_s"], f"above seconds={options['seconds']:g}")
    return kind, options


def read_target(kind: str, target: object, learners: Collection[str], where: str) -> str:
    """The target that a setting names; null means the syncer, for a kind that only it can have."""
    if not KINDS[kind].of_syncer:
        return _check_learner(f"{where}target", target, learners)
    if kind == "kill_syncer" and (further := re.fullmatch(rf"{SYNCER}[ _]?(\d+)", str(target))):
        return f"{SYNCER} {int(further[1])}" if int(further[1]) else SYNCER
    if target not in (None, SYNCER):
        others = ", or syncer_K for number K of several" if kind == "kill_syncer" else ""
        raise refuse(f"{where}target", target, f"null or syncer under kind={kind}{others}")
    return SYNCER


def _check_learner(name: str, value: object, learners: Collection[str]) -> str:
    if str(value) not in learners:
        raise refuse(name, value, f"a learner of the run: {', '.join(learners)}")
    return str(value)
