"""`summary.json`: every figure of a run, computed from its tape in one pass.

Each part below collects one subject from the tape and defines its figures; `RunReader` puts them
together. Any beginning of a tape gives a valid summary, so a run that was cut short has one too.
"""

from __future__ import annotations

import copy
import json
import os
import re
import statistics
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

from dd_lightning.files import write_atomically
from dd_lightning.records.data_account import read_account
from dd_lightning.records.incidents import Incidents
from dd_lightning.records.tape import SUMMARY, Event, Observer, finite

Round = tuple[int, int]  # epoch of the syncer, number of the round
TOKEN_KINDS = ("processed", "merged", "lost", "pending")
Ledger = list[dict[str, int]]  # for each fragment the number of tokens of each kind
MEASURED = (  # by each learner itself; the newest value stands in the summary
    "step_seconds_p50",
    "step_seconds_p99",
    "rtt_ms_p50",
    "rho",
    "boundary_ms_p50",
    "boundary_ms_p99",
)
BYTES_PER_PARAMETER = 4
FORMULA = "Σ over learners of steps × 2·(M − 1)/M × parameters × 4 bytes (ring all-reduce, float32)"

# --- Rounds: merges, and who contributed to them --------------------------------------------------


class Rounds(Observer):
    """Counts merges and contributors.

    All merges on the tape count, also re-anchors, the last rounds, and merges that a restart undid.
    In a data-parallel run each step is a merge of everything by all members.
    """

    def __init__(self) -> None:
        self.merges: Counter[int] = Counter()  # by fragment
        self.sizes: Counter[int] = Counter()  # merges, by their number of contributors
        self.agreements: Counter[float] = Counter()  # merges of several, by agreement to 3 digits
        self._num_fragments = 0
        self._contributed: Counter[str] = Counter()  # merges, by learner
        self._offered: Counter[str] = Counter()
        self._open: dict[Round, set[str]] = {}  # learners that may still contribute

    def on_layout(self, event: Event) -> None:
        self._num_fragments = len(event["fragments"])

    def on_syncer_start(self, event: Event) -> None:
        self._open.clear()  # a restarted syncer does not go on with open rounds

    def on_round_open(self, event: Event) -> None:
        self._open[event["epoch"], event["round"]] = set(event["roster"])

    def on_round_cancelled(self, event: Event) -> None:
        self._open.pop((event["epoch"], event["round"]), None)

    def on_leave(self, event: Event) -> None:
        """From now on the learner cannot contribute to the rounds that are open."""
        for learners in self._open.values():
            learners.discard(event["learner"])

    on_dead = on_join = on_leave

    def on_state(self, event: Event) -> None:
        if event["state"] != "training":
            self.on_leave(event)

    def on_merge(self, event: Event) -> None:
        contributors = set(event["contributors"])
        present = self._open.pop((event["epoch"], event["round"]), set())
        self._count(event["fragment"], contributors, contributors | present)
        if len(contributors) > 1 and (agreement := finite(event.get("agreement"))) is not None:
            self.agreements[round(agreement, 3)] += 1

    def on_all_reduce(self, event: Event) -> None:
        members = set(event["members"])
        self._count(0, members, members)

    def on_rewind(self, event: Event) -> None:
        self.merges[0] = event["step"]  # the steps after it are undone

    def _count(self, fragment: int, contributors: set[str], offered: set[str]) -> None:
        self.merges[fragment] += 1
        self.sizes[len(contributors)] += 1
        self._contributed.update(contributors)
        self._offered.update(offered)

    @property
    def per_fragment(self) -> list[int]:
        """Merges of each fragment, 0 for one that was never merged."""
        return [self.merges[fragment] for fragment in range(self._num_fragments)]

    def share(self, learner: str) -> float:
        """Merged rounds that the learner contributed to / merged rounds that were offered to it.

        A round was offered to a learner that trained from its opening to its merge. A learner that
        paused, finished, left or died in between could not contribute.
        """
        offered = self._offered[learner]
        return self._contributed[learner] / offered if offered else 0.0


# --- Tokens: processed = merged + lost + pending, for each learner and fragment -------------------


class Tokens(Observer):
    """Follows where the tokens of every learner went.

    When a run ends, the syncer writes its own ledger to the tape. Until then the account is made
    from accepted contributions, losses and the learners' counts of processed tokens; in a
    data-parallel run, which has no contributions, all that is not lost is pending until then.

    Args:
        keeps_merges: False: memory does not grow, and only the syncer's own ledgers are right.
    """

    def __init__(self, keeps_merges: bool = True) -> None:
        self._keeps_merges = keeps_merges
        self.elements: list[int] = []  # trainable elements of each fragment
        # By learner and cause: tokens x elements of the fragment. Divide by `scale` for tokens.
        self.lost_by_cause: dict[str, Counter[str]] = defaultdict(Counter)
        self._final: dict[str, Ledger] = {}  # what the syncer wrote
        self._lost: Counter[tuple[str, int]] = Counter()  # by learner and fragment
        self._accepted: dict[Round, Counter[str]] = defaultdict(Counter)  # tokens by learner
        # fragment, its number of merges, and the same tokens
        self._merges: list[tuple[int, int, Counter[str]]] = []
        self._lost_at_cut: dict[str, tuple[Any, Any]] = {}

    def on_layout(self, event: Event) -> None:
        self.elements = event["elements"]

    def on_syncer_start(self, event: Event) -> None:
        """A restarted syncer goes on from a checkpoint, so that newer merges are undone.

        `lost` events say later whether their tokens are lost. If everything was restored from a
        cut, learners do their work since then again, and losses since then are undone too.
        """
        self._final.clear()
        if event.get("restored_from") in self._lost_at_cut:
            before = self._lost_at_cut[event["restored_from"]]
            self._lost, self.lost_by_cause = copy.deepcopy(before)
        kept = [number for _, number in event["versions"]]
        self._accepted.clear()
        self._merges = [
            one for one in self._merges if one[0] < len(kept) and one[1] <= kept[one[0]]
        ]

    def on_cut(self, event: Event) -> None:
        if event["state"] == "recorded":
            self._lost_at_cut[event["cut"]] = copy.deepcopy((self._lost, self.lost_by_cause))

    def on_contribution(self, event: Event) -> None:
        if event["verdict"] == "accepted":
            self._accepted[event["epoch"], event["round"]][event["learner"]] += event["tokens"]

    def on_merge(self, event: Event) -> None:
        accepted = self._accepted.pop((event["epoch"], event["round"]), Counter[str]())
        if self._keeps_merges:
            self._merges.append((event["fragment"], event["version"][1], accepted))

    def on_lost(self, event: Event) -> None:
        learner = event["learner"]
        self._lost[learner, event["fragment"]] += event["tokens"]
        elements = self.elements[event["fragment"]] if self.elements else 1
        self.lost_by_cause[learner][event["cause"]] += event["tokens"] * elements

    def on_ledger(self, event: Event) -> None:
        self._final[event["learner"]] = [
            {kind: int(entry[kind]) for kind in TOKEN_KINDS} for entry in event["fragments"]
        ]

    def has_ledger(self, learner: str) -> bool:
        """Whether the syncer has written that learner's."""
        return learner in self._final

    def ledger(self, learner: str, processed: int) -> Ledger:
        """The learner's account; `processed` tokens are what it said itself."""
        if learner in self._final:
            return self._final[learner]
        merged: Counter[int] = Counter()  # by fragment
        for fragment, _, accepted in self._merges:
            merged[fragment] += accepted[learner]
        settled = [(merged[one], self._lost[learner, one]) for one in range(len(self.elements))]
        processed = max([processed, *(sum(pair) for pair in settled)])
        return [
            {"processed": processed, "merged": m, "lost": lost, "pending": processed - m - lost}
            for m, lost in settled
        ]

    def totals(self, ledgers: Iterable[Ledger]) -> dict[str, int]:
        """Tokens of each kind, where a fragment counts by its elements.

        The sums are exact integers of tokens x elements. Divide by `scale` for tokens.
        """
        return {
            kind: sum(
                weight * entry[kind]
                for ledger in ledgers
                for weight, entry in zip(self.elements, ledger, strict=False)
            )
            for kind in TOKEN_KINDS
        }

    @property
    def scale(self) -> int:
        return max(1, sum(self.elements))


# --- Learners: their processes, steps, times and bytes --------------------------------------------
#
# All times are in seconds since the run's start, by the syncer's clock.


@dataclass(slots=True)
class Incarnation:
    """One process of a learner, from its start to its end."""

    first_step_s: float | None = None  # when its first step began; None: it finished none
    last_step: int = 0  # the learner's own count, which goes on after a restart
    last_step_s: float | None = None  # the earliest time at which the tape knows of `last_step`
    last_sign_s: float = 0.0  # when the process was last heard of
    seconds_stepping: float = 0.0
    odometer: int = 0  # tokens processed
    finished: bool = False


@dataclass(slots=True)
class Life:
    """What the tape says of one learner, over all its processes and connections."""

    joins: int = 0
    first_join_s: float = 0.0
    planned: bool = True
    strategy: str = "unknown"
    ranks: int = 1
    steps_unreported_max: int = 0
    loss: float | None = None  # mean of its last 20 steps
    measured: dict[str, float | None] = field(default_factory=lambda: dict.fromkeys(MEASURED))
    incarnations: dict[str, Incarnation] = field(default_factory=dict)
    # by connection (epoch of the syncer, generation of the learner):
    names: dict[tuple[int, int], str] = field(default_factory=dict)  # of the incarnation
    wire: dict[tuple[int, int], dict[str, int]] = field(default_factory=dict)  # bytes up, down

    @property
    def stepped(self) -> list[Incarnation]:
        """The processes that finished a step, in order."""
        return [one for one in self.incarnations.values() if one.first_step_s is not None]

    @property
    def steps(self) -> int:
        """Inner steps done. Steps that were repeated after a restart count once."""
        return self.stepped[-1].last_step if self.stepped else 0

    @property
    def odometer(self) -> int:
        """Tokens processed, repeated ones included."""
        return sum(one.odometer for one in self.incarnations.values())

    @property
    def seconds_stepping(self) -> float:
        """Time spent in inner steps."""
        return sum(one.seconds_stepping for one in self.incarnations.values())


class Lives(Observer):
    """Follows every learner of a run."""

    def __init__(self) -> None:
        self.learners = defaultdict[str, Life](Life)
        self._epoch = 0

    def on_syncer_start(self, event: Event) -> None:
        self._epoch = event["epoch"]

    def on_join(self, event: Event) -> None:
        life = self.learners[event["learner"]]
        if not life.joins:
            life.first_join_s = event["t_s"]
        life.joins += 1
        life.planned = bool(event.get("planned", life.planned))
        life.strategy = event.get("strategy", life.strategy)
        life.ranks = event.get("ranks", life.ranks)
        self._process(event)
        if event.get("former") in life.incarnations:
            # restored from a cut: the new process carries the count of the former one on
            life.incarnations[event["former"]].odometer = 0

    def on_state(self, event: Event) -> None:
        one = self._process(event)
        if event["state"] == "training" and one.first_step_s is None:
            began_s = finite(event.get("first_step_started_s"))
            one.first_step_s = event["t_s"] if began_s is None else began_s
            one.last_step_s = event["t_s"]
        if event["state"] == "finishing":
            one.finished = True
        if event["state"] not in ("lost", "paused"):  # the syncer may have set these by itself
            self._made_steps(event, event["t_s"])

    def on_learner_stats(self, event: Event) -> None:
        life = self.learners[event["learner"]]
        reported_s = finite(event.get("last_report_s"))
        one = self._made_steps(event, event["t_s"] if reported_s is None else reported_s)
        one.seconds_stepping = max(one.seconds_stepping, event.get("seconds_stepping") or 0.0)
        unreported = event.get("steps_unreported_max", 0)
        life.steps_unreported_max = max(life.steps_unreported_max, unreported)
        for name in MEASURED:
            if (value := finite(event.get(name))) is not None:
                life.measured[name] = value
        if (loss := finite(event.get("loss"))) is not None:
            life.loss = loss
        wire = life.wire.setdefault((self._epoch, event["generation"]), {"up": 0, "down": 0})
        for way, before in wire.items():
            wire[way] = max(before, event.get(f"bytes_{way}") or 0)

    def on_contribution(self, event: Event) -> None:
        self._heard(event, event["t_s"])

    on_apply = on_learner_checkpoint = on_contribution

    def on_leave(self, event: Event) -> None:
        one = self._heard(event, event["t_s"])
        one.finished = one.finished or event["cause"] == "finished"

    def _process(self, event: Event) -> Incarnation:
        """The process that an event is about."""
        life, connection = self.learners[event["learner"]], (self._epoch, event["generation"])
        # members of a data-parallel run have no names: each process is a generation
        name = event.get("incarnation") or life.names.get(connection, str(connection))
        life.names[connection] = name
        return life.incarnations.setdefault(name, Incarnation())

    def _heard(self, event: Event, at_s: float) -> Incarnation:
        one = self._process(event)
        one.last_sign_s = max(one.last_sign_s, at_s)
        one.odometer = max(one.odometer, event.get("odometer") or 0)
        return one

    def _made_steps(self, event: Event, at_s: float) -> Incarnation:
        """The learner has said at `at_s` how many steps it had done."""
        one, step = self._heard(event, at_s), event.get("step")
        if step is not None and one.last_step_s is not None:
            if step > one.last_step:
                one.last_step, one.last_step_s = step, at_s
            elif step == one.last_step:
                one.last_step_s = min(one.last_step_s, at_s)
        return one


class Times(NamedTuple):
    """How a run used its time, in seconds, from the first step's start to the last one's end."""

    window: float  # its length
    alive: dict[str, float]  # by learner, from each process's first step to its last sign of life
    # Sum over planned learners. Each is allocated from the window's start, or from its join if that
    # was later, to its own last step if it finished, else to the window's end. One that never came
    # is allocated all of it.
    allocated: float
    stepping: float  # time that planned learners spent in steps, added up
    covered: float  # in which at least one learner was training


def times(lives: Lives, planned: int | None) -> Times:
    """The times of a run that was planned with so many learners; None: with those that came."""
    stepped = [one for life in lives.learners.values() for one in life.stepped]
    start = min((one.first_step_s for one in stepped), default=0.0)
    end = max((one.last_step_s for one in stepped), default=0.0)
    alive = {
        name: sum(max(0.0, min(one.last_sign_s, end) - one.first_step_s) for one in life.stepped)
        for name, life in lives.learners.items()
    }
    counted = [life for life in lives.learners.values() if life.planned]
    allocated = max(0, (planned or 0) - len(counted)) * (end - start)
    for life in counted:
        has_finished = life.stepped and list(life.incarnations.values())[-1].finished
        until_s = life.stepped[-1].last_step_s if has_finished else end
        allocated += max(0.0, until_s - max(start, life.first_join_s))
    covered, reached = 0.0, start
    for one in sorted(stepped, key=lambda one: one.first_step_s):
        covered += max(0.0, one.last_step_s - max(one.first_step_s, reached))
        reached = max(reached, one.last_step_s)
    stepping = sum(life.seconds_stepping for life in counted)
    return Times(end - start, alive, allocated, stepping, covered)


# --- The summary ----------------------------------------------------------------------------------


class RunReader(Observer):
    """Reads a tape for the summary; memory grows with learners, fragments and merges only.

    Args:
        keeps_merges: False: not with merges either; the summary is right if `has_all_ledgers`.
    """

    def __init__(self, keeps_merges: bool = True) -> None:
        self.config: dict[str, Any] = {}
        self.status = "failed"  # unless the tape says how the run ended
        self.rounds, self.tokens, self.lives = Rounds(), Tokens(keeps_merges), Lives()
        self.incidents = Incidents()
        self._seed = 0
        self._versions: dict[str, str] = {}  # of packages
        self._parameters_sha256: str | None = None
        self._fates: dict[str, tuple[str, str]] = {}  # (fate, why) by the name of a tensor
        self._seconds = 0.0
        self._initial_loss: float | None = None
        self._evaluation: Event = {"loss": None, "metrics": {}, "t_s": 0.0}  # the newest

    def feed(self, event: Event) -> None:
        """Take the next event."""
        if event["event"] not in ("evaluation", "run_end"):  # written after the syncer's exit
            self._seconds = max(self._seconds, event["t_s"])
        super().feed(event)
        for part in (self.rounds, self.tokens, self.lives, self.incidents):
            part.feed(event)

    def on_run(self, event: Event) -> None:
        self.config, self._seed, self._versions = event["config"], event["seed"], event["versions"]

    def on_syncer_start(self, event: Event) -> None:
        self.status, self._parameters_sha256 = "failed", None  # a resumed run has not ended yet

    def on_rollback(self, event: Event) -> None:
        self._evaluation = {"loss": None, "metrics": {}, "t_s": event["t_s"]}  # of other weights

    def on_run_end(self, event: Event) -> None:
        self.status = event["status"]
        digest = event.get("parameters_sha256")
        self._parameters_sha256 = digest if re.fullmatch("[0-9a-f]{64}", digest or "") else None
        self._seconds = finite(event.get("seconds")) or max(self._seconds, event["t_s"])

    def on_fate(self, event: Event) -> None:
        self._fates |= dict.fromkeys(event["tensors"], (event["fate"], event["why"]))

    def _not_merged(self) -> dict[str, Any]:
        """The tensors that the outer optimizer does not merge, by their last fate."""
        names: dict[tuple[str, str], list[str]] = {}
        for name, fate in sorted(self._fates.items()):
            names.setdefault(fate, []).append(name)
        rows = [{"fate": fate, "why": why, "tensors": names[fate, why]} for fate, why in names]
        return {"not_merged": rows} if rows else {}

    def on_evaluation(self, event: Event) -> None:
        def age(one: Event) -> tuple[bool, float]:  # the final one is last
            at_s = finite(one.get("checkpoint_t_s"))
            return bool(one.get("final")), one["t_s"] if at_s is None else at_s

        if event.get("initial"):
            self._initial_loss = finite(event["loss"])
        elif age(event) >= age(self._evaluation):
            self._evaluation = event

    @property
    def has_all_ledgers(self) -> bool:
        """Whether the syncer has closed the account of every learner."""
        return all(map(self.tokens.has_ledger, self.lives.learners))

    def summary(self) -> dict[str, Any]:
        """The summary of the events so far."""
        planned = self.config.get("learners")
        clock = times(self.lives, planned)
        names = sorted(self.lives.learners, key=_by_number)
        learners = {name: self._learner(name, clock.alive[name]) for name in names}
        tokens = self.tokens.totals([one["ledger"] for one in learners.values()])
        merges = _spread(Counter(self.rounds.per_fragment))
        steps = [one["steps"] for one in learners.values()]
        train = [life.loss for life in self.lives.learners.values() if life.loss is not None]
        task, metrics = self.config.get("task") or {}, self._evaluation["metrics"] or {}
        return {
            "status": self.status,
            "mode": self.config.get("mode", "processes"),
            "task": task.get("name", ""),  # none where the syncer was started by itself
            "seconds": self._seconds,
            "learners": planned or max(1, len(learners)),
            "seed": self._seed,
            "rounds": self.rounds.merges.total(),
            # inner steps that the median learner made between two merges of a fragment
            "effective_h": statistics.median(steps) / merges["mean"]
            if steps and merges["mean"]
            else None,
            "per_learner": learners,
            "merges_per_fragment": merges,
            "contributors": _spread(self.rounds.sizes),
            "agreement": _spread(self.rounds.agreements),
            # at most 1, though two clocks may differ by a millisecond
            "goodput": min(1.0, _share(clock.stepping, clock.allocated)),
            "uptime": _share(clock.covered, clock.window),
            "tokens_merged_share": _share(tokens["merged"], tokens["processed"]),
            "bytes": {
                way: sum(one["wire_bytes"][way] for one in learners.values())
                for way in ("up", "down")
            },
            "loss": {
                "initial": self._initial_loss,
                "validation": finite(self._evaluation["loss"]),
                "train_last": statistics.fmean(train) if train else None,
            },
            "metrics": {
                name: value if isinstance(value, int | str) else finite(value)
                for name, value in metrics.items()
            },
            "parameters_sha256": self._parameters_sha256,
            "versions": self._versions,
            **self._not_merged(),
            **self.incidents.summary(self._initial_loss, self._evaluation),
        }

    def _learner(self, name: str, seconds_alive: float) -> dict[str, Any]:
        life = self.lives.learners[name]
        ledger = self.tokens.ledger(name, life.odometer)
        totals, scale = self.tokens.totals([ledger]), self.tokens.scale
        # an exact division stays a whole number
        tokens = {
            kind: total / scale if total % scale else total // scale
            for kind, total in totals.items()
        }
        return {
            "strategy": life.strategy,
            "ranks": life.ranks,
            "steps": life.steps,
            "steps_unreported_max": life.steps_unreported_max,
            "tokens": tokens["processed"] if ledger else life.odometer,
            "tokens_merged": tokens["merged"],
            "tokens_lost": tokens["lost"],
            "tokens_pending": tokens["pending"] if ledger else life.odometer,
            "ledger": ledger,
            "joins": life.joins,
            "seconds_stepping": life.seconds_stepping,
            "seconds_alive": seconds_alive,
            **life.measured,
            "wire_bytes": {
                way: sum(sent[way] for sent in life.wire.values()) for way in ("up", "down")
            },
            "rounds_share": self.rounds.share(name),
        }


def summarize(events: Iterable[Event]) -> dict[str, Any]:
    """The summary of a tape."""
    reader = RunReader()
    for event in events:
        reader.feed(event)
    return reader.summary()


def write_summary(run_dir: str | os.PathLike[str], summary: Mapping[str, Any]) -> Path:
    """Write `summary.json` into the folder of a run, with the account of its data."""
    path, account = Path(run_dir) / SUMMARY, read_account(run_dir)
    if account is not None:
        summary = {**summary, "data": account.to_dict()}
    write_atomically(path, json.dumps(summary, indent=1, allow_nan=False) + "\n")
    return path


def _share(part: float, whole: float) -> float:
    return part / whole if whole > 0 else 0.0


def _spread(counts: Counter[int] | Counter[float]) -> dict[str, float | None]:
    """`counts`: how often each number occurs."""
    if not counts:
        return {"min": None, "mean": None, "max": None}
    mean = sum(number * times for number, times in counts.items()) / counts.total()
    return {"min": min(counts), "mean": mean, "max": max(counts)}


def _by_number(name: str) -> tuple[int, int, str]:
    """Sorts learners 0, 1, ... 10 by number, and named ones after them."""
    return (0, int(name), name) if name.isdecimal() else (1, 0, name)


# --- Bytes, beside those of data-parallel training ------------------------------------------------


def data_parallel_bytes(steps: list[int], parameters: int) -> int:
    """Bytes that data-parallel training would have sent for the same steps, by `FORMULA`.

    Args:
        steps: inner steps of each learner.
        parameters: number of trainable elements.
    """
    learners = max(1, len(steps))
    return sum(steps) * 2 * (learners - 1) * parameters * BYTES_PER_PARAMETER // learners


def compare_bytes(summary: Mapping[str, Any], parameters: int) -> dict[str, float | None]:
    """Bytes `sent` by the run, by `data_parallel` training, and their `ratio` if both are known."""
    sent = summary["bytes"]["up"] + summary["bytes"]["down"]
    steps = [learner["steps"] for learner in summary["per_learner"].values()]
    other = data_parallel_bytes(steps, parameters)
    ratio = other / sent if sent and other else None
    return {"sent": sent, "data_parallel": other, "ratio": ratio}


def format_bytes(count: float) -> str:
    """`1.25 GiB`: three digits and a binary unit."""
    unit = "B"
    for larger in ("KiB", "MiB", "GiB", "TiB", "PiB"):
        if abs(count) < 1024:
            break
        count, unit = count / 1024, larger
    digits = ".0f" if unit == "B" or abs(count) >= 999.5 else ".3g"  # not 1e+03
    return f"{count:{digits}} {unit}"
