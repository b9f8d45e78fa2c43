"""`summary.json`: every figure of a run, computed from its tape in one pass.

`Rounds`, `Tokens`, `Lives` and `Incidents` each collect one subject, and `RunReader` puts them
together. Any beginning of a tape gives a valid summary, so a run that was cut short has one too.
"""

from __future__ import annotations

import json
import os
import re
import shlex
import statistics
from collections import Counter
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

from dd_lightning.checksums import DamagedFile, read_json
from dd_lightning.files import write_atomically
from dd_lightning.records.data_account import read_account
from dd_lightning.records.follower import savable
from dd_lightning.records.incidents import Incidents
from dd_lightning.records.lives import Lives, times
from dd_lightning.records.tape import SUMMARY, Event, Observer, finite
from dd_lightning.records.tokens import Ledger, Round, Tokens

BYTES_PER_PARAMETER = 4
FORMULA = "Σ over learners of steps × 2·(M − 1)/M × parameters × 4 bytes (ring all-reduce, float32)"

# --- Rounds: merges, and who contributed to them --------------------------------------------------


@savable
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

    def on_forgotten(self, event: Event) -> None:
        del self._contributed[event["learner"]], self._offered[event["learner"]]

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


# --- The summary ----------------------------------------------------------------------------------


@savable
class RunReader(Observer):
    """Reads a tape for the summary."""

    def __init__(self) -> None:
        self.config: dict[str, Any] = {}
        self.status = "failed"  # unless the tape says how the run ended
        self.rounds, self.tokens, self.lives = Rounds(), Tokens(), Lives()
        self.incidents = Incidents()
        self._seed = 0
        self._versions: dict[str, str] = {}  # of packages
        self._parameters_sha256: str | None = None
        self._fates: dict[str, tuple[str, str]] = {}  # (fate, why) by the name of a tensor
        self._seconds = 0.0
        self._saved_tokens = 0.0  # in the weights of the newest checkpoint
        self._initial_loss: float | None = None
        self._evaluation: Event = {"loss": None, "metrics": {}, "t_s": 0.0}  # the newest
        self._data_sets: dict[str, dict[str, Any]] = {}  # with what each data slot has read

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

    def on_checkpoint(self, event: Event) -> None:
        if event["epoch"] > 1:  # only a restart takes tokens out of the learners' accounts
            self._saved_tokens = event["tokens_merged"]

    def on_rollback(self, event: Event) -> None:
        self._saved_tokens = event.get("tokens_merged") or 0.0
        self._evaluation = {"loss": None, "metrics": {}, "t_s": event["t_s"]}  # of other weights
        self._parameters_sha256 = None
        if self.status == "finished":  # it has steps to make again
            self.status = "interrupted"

    def on_run_end(self, event: Event) -> None:
        self.status = event["status"]
        digest = event.get("parameters_sha256")
        self._parameters_sha256 = digest if re.fullmatch("[0-9a-f]{64}", digest or "") else None
        self._seconds = finite(event.get("seconds")) or max(self._seconds, event["t_s"])

    def on_learner_stats(self, event: Event) -> None:
        for data in event.get("data_sets", ()):
            known = self._data_sets.setdefault(data["name"], {**data, "slots": {}})
            known["slots"][data["slots"][0]] = data["read"]

    def _data_read(self) -> dict[str, Any]:
        """Return the field that says how much of each dealt data set is read, if there is one."""
        rows = [
            data | {"read": sum(data["slots"].values()), "slots": sorted(data["slots"])}
            for data in self._data_sets.values()
        ]
        return {"data_sets": rows} if rows else {}

    def on_fate(self, event: Event) -> None:
        self._fates |= dict.fromkeys(event["tensors"], (event["fate"], event["why"]))

    def _not_merged(self) -> dict[str, Any]:
        """The tensors that the outer optimizer does not merge, by their last fate."""
        names: dict[tuple[str, str], list[str]] = {}
        for name, fate in sorted(self._fates.items()):
            if fate != ("merged", ""):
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

    def summary(self) -> dict[str, Any]:
        """The summary of the events so far."""
        planned = self.config.get("learners")
        clock = times(self.lives, planned)
        names = sorted(self.lives.learners, key=_by_number)
        learners = {name: self._learner(name, clock.alive[name]) for name in names}
        forgotten = self.tokens.of_forgotten(self.lives.learners)
        tokens = self.tokens.totals([*forgotten, *(one["ledger"] for one in learners.values())])
        recovered = max(0, int(self._saved_tokens - tokens["merged"] / self.tokens.scale))
        in_weights = min(tokens["processed"], tokens["merged"] + recovered * self.tokens.scale)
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
            "tokens_merged_share": _share(in_weights, tokens["processed"]),
            **({"tokens_recovered": recovered} if recovered else {}),
            "bytes": dict(self.lives.wire_bytes),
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
            **self._forgotten(forgotten),
            **self._not_merged(),
            **self._data_read(),
            **self.incidents.summary(self._initial_loss, self._evaluation),
        }

    def _forgotten(self, ledgers: list[Ledger]) -> dict[str, Any]:
        """Return the field with the totals of the learners that are gone for good, if any is."""
        gone, tokens = self.lives.forgotten, self._count(ledgers)
        if not gone.learners:
            return {}
        totals = {
            "learners": gone.learners,
            "joins": gone.joins,
            "reloads": self.incidents.forgotten_reloads,
            "steps": gone.steps,
            "seconds_stepping": gone.seconds_stepping,
            "tokens": tokens.pop("processed"),
        }
        return {"forgotten": totals | {f"tokens_{kind}": count for kind, count in tokens.items()}}

    def _count(self, ledgers: list[Ledger]) -> dict[str, float]:
        """Return the tokens of each kind. An exact division stays a whole number."""
        scale = self.tokens.scale
        return {
            kind: total / scale if total % scale else total // scale
            for kind, total in self.tokens.totals(ledgers).items()
        }

    def _learner(self, name: str, seconds_alive: float) -> dict[str, Any]:
        life = self.lives.learners[name]
        ledger = self.tokens.ledger(name, life.odometer)
        tokens = self._count([ledger])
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
            "wire_bytes": dict(life.wire_bytes),
            "rounds_share": self.rounds.share(name),
        }


def summarize(events: Iterable[Event]) -> dict[str, Any]:
    """Compute a run's summary from the events of its log."""
    reader = RunReader()
    for event in events:
        reader.feed(event)
    return reader.summary()


def total_of(summary: Mapping[str, Any], key: str) -> float:
    """Return the sum of a count in `per_learner` over all learners, forgotten ones included.

    Tokens that a recovery has brought back count as merged, and not as lost.
    """
    known: float = sum(one[key] for one in summary["per_learner"].values())
    sign = {"tokens_merged": 1, "tokens_lost": -1}.get(key, 0)
    known += sign * summary.get("tokens_recovered", 0)
    return known + summary["forgotten"][key] if "forgotten" in summary else known


def with_account(run_dir: str | os.PathLike[str], summary: Mapping[str, Any]) -> dict[str, Any]:
    """Return a run's summary with the account of its data, if it has one."""
    account = read_account(run_dir)
    return dict(summary) if account is None else {**summary, "data": account.to_dict()}


def write_summary(run_dir: str | os.PathLike[str], summary: Mapping[str, Any]) -> Path:
    """Write `summary.json` into the folder of a run, with the account of its data."""
    path = Path(run_dir) / SUMMARY
    text = json.dumps(with_account(run_dir, summary), indent=1, allow_nan=False)
    write_atomically(path, text + "\n")
    return path


def read_summary(run_dir: Path) -> dict[str, Any]:
    """Return the `summary.json` in the folder of a run. Raises DamagedFile or OSError."""
    fix = f"`dd-lightning report {shlex.quote(str(run_dir))}` writes it again."
    summary: dict[str, Any] = read_json(run_dir / SUMMARY, dict, fix)
    if summary.get("status") not in ("finished", "failed", "interrupted"):
        raise DamagedFile(run_dir / SUMMARY, fix)
    return summary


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
    if "forgotten" in summary:  # machines were replaced: the ring has the planned size
        steps = [total_of(summary, "steps"), *[0] * (summary["learners"] - 1)]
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
