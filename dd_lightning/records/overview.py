"""The short live view of a run: how far it is, how good the model is, and how long it will take.

`live.py` has the detailed tables, which `--details` shows instead.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from statistics import fmean
from typing import Any

from rich.console import Group, RenderableType
from rich.progress_bar import ProgressBar
from rich.table import Table
from rich.text import Text

from dd_lightning.errors import some_names
from dd_lightning.records.data_account import reading_lines
from dd_lightning.records.live import (
    LearnerTable,
    all_learners,
    causes,
    duration,
    fitted,
    said_once,
    validation,
)
from dd_lightning.records.tape import finite

Status = Mapping[str, Any]
COLUMNS = {
    "state": "{state}",
    "steps": "{step:,.0f}",
    "loss": "{loss:.3f}",
    "lr": "{learning_rate:.3g}",
    "tokens/s": "{tokens_per_s:,.0f}",
    "merged": "{merged_share:.0%}",
}
MOST_LEARNERS = 16  # that have a line; those that are not training come first
MOST_ABSENT = 4  # of those lines, if others need the room: the learners that went last
MOST_ERRORS = 3
CONNECTED = ("joining", "training", "paused", "finishing")
ENDED = {"finished": "finished", "interrupted": "stopped", "failed": "failed"}  # by a run's state
FULL_BITS = 4  # for each element, on a link that carries all it is asked to
WIDTH = 80
PACE_SAMPLES = 240


def share_done(status: Status) -> float | None:
    """Return the part of the run that is done, from 0 to 1; None if its length is unknown."""
    done = status.get("progress")
    whole = status.get("max_steps")
    if status.get("budget_tokens"):
        done = status.get("tokens_merged")
        whole = status["budget_tokens"]
    return min(1.0, (done or 0) / whole) if whole else None


class TimeLeft:
    """Estimates the time to the end from the pace that a watcher has seen on its own clock.

    So waiting and validation count, and a simulated run gets real seconds, not virtual ones.
    """

    def __init__(self) -> None:
        self._seen: deque[tuple[float, float]] = deque(maxlen=PACE_SAMPLES)  # time, share done
        self._at_start: float | None = None  # a resumed run stands there until its learners train

    def add_to(self, status: Status, now_s: float) -> dict[str, Any]:
        """Return the status with `left_s`, which is None until the run was seen to advance."""
        done = share_done(status) or 0.0
        seen = self._seen
        if self._at_start is None and "progress" in status:
            self._at_start = done
        if seen and done < seen[-1][1]:  # a rollback
            seen.clear()
        if done not in (0, self._at_start) and (not seen or done > seen[-1][1]):
            seen.append((now_s, done))
        left_s = None
        if len(seen) > 1:
            left_s = (1 - done) * (now_s - seen[0][0]) / (done - seen[0][1])
        return {**status, "left_s": left_s}


def overview(status: Status) -> RenderableType:
    """Return a progress bar, the losses, a short line for each learner, and present problems."""
    learners = {name: _row(learner) for name, learner in all_learners(status).items()}
    names = _in_order_shown(learners)
    lines: list[RenderableType] = [_bar(status), Text(fitted(_losses(status), ", "))]
    if metric := status.get("task_metric"):
        lines.append(Text(metric))
    lines += map(Text, reading_lines(status.get("data_sets", ())))
    if learners:
        site = _column_if_filled("site", learners)
        link = _column_if_filled("link", learners)
        shown = {name: learners[name] for name in names[:MOST_LEARNERS]}
        lines.append(LearnerTable(site | COLUMNS | link, {"learners": shown}))
        lines += [Text(line) for name, row in shown.items() if (line := _absence(name, row))]
    if len(names) > MOST_LEARNERS:
        lines.append(Text(f"{len(names) - MOST_LEARNERS} more learners: --details shows them"))
    errors = [
        f"learner {name}: {learner['last_error']}"
        for name, learner in learners.items()
        if learner.get("last_error") and learner.get("state") == "lost"
    ]
    lines += [Text(text, style="red") for text in said_once(errors)[:MOST_ERRORS]]
    return Group(*lines, *causes(status))


def _in_order_shown(learners: Mapping[str, Any]) -> list[str]:
    """Sort the learners by name. If not all fit, those that need attention come first."""
    names = sorted(learners, key=lambda name: name.zfill(9) if name.isdecimal() else name)
    if len(names) > MOST_LEARNERS:
        absent = [name for name in names if learners[name].get("state") not in CONNECTED]
        absent.sort(key=lambda name: learners[name].get("silent_s") or 0.0)
        long_gone = set(absent[MOST_ABSENT:])
        names.sort(key=lambda name: (name in long_gone, learners[name].get("state") == "training"))
    return names


def _column_if_filled(field: str, learners: Mapping[str, Status]) -> dict[str, str]:
    """Return the field's column as in `COLUMNS`, unless no learner has a value for it."""
    is_filled = any(learner.get(field) for learner in learners.values())
    return {field: f"{{{field}}}"} if is_filled else {}


def _absence(name: str, row: Status) -> str:
    """Return a line with what is known of an absent learner beyond its state, or ""."""
    known = [row["reason"]] if row.get("reason") else []
    if row.get("tokens_share"):
        known.append(f"it brings {row['tokens_share']:.0%} of the tokens")
    return f"{name} is absent: {'; '.join(known)}" if known else ""


def site_line(status: Status, site: str) -> str:
    """Return one line about the run and one site's part in it, which `join` prints."""
    own = _row((status.get("learners") or {}).get(site) or {})
    parts = [_position(status)]
    if (loss := finite(own.get("loss"))) is not None:
        parts.append(f"loss {loss:.3f}")
    if own["merged_share"] is not None:
        parts.append(f"{own['merged_share']:.0%} merged")
    return ", ".join(filter(None, [*parts, own["link"], _outlook(status)]))


def merged_share(status: Status, learner: str) -> float | None:
    """Return the share of all tokens of a learner that are merged; None if it has none."""
    own = (status.get("learners") or {}).get(learner) or {}
    merged, *others = (own.get(f"tokens_{kind}") or 0 for kind in ("merged", "lost", "pending"))
    whole = merged + sum(others)
    return merged / whole if whole else None


def _row(learner: Status) -> dict[str, Any]:
    """Add the merged share of the learner's tokens. Pending tokens do not count yet."""
    merged, lost = (learner.get(f"tokens_{kind}") or 0 for kind in ("merged", "lost"))
    share = merged / (merged + lost) if merged + lost else None
    return {**learner, "merged_share": share, "link": link_in_words(learner)}


def link_in_words(link: Status) -> str:
    """Return how traffic was cut to fit a link, as `↑1 bit 50% ↓2 bit`; "" if it was not.

    The percentage is the share of the rounds in which the learner has its turn.
    """
    words = []
    for way, arrow in (("up", "↑"), ("down", "↓")):
        bits = link.get(f"{way}_bits") or FULL_BITS
        share = link.get(f"{way}_share") or 1.0
        if bits < FULL_BITS or share < 1:
            words.append(f"{arrow}{bits} bit")
        if share < 1:
            words.append(f"{share:.0%}")
    return " ".join(words)


def _bar(status: Status) -> RenderableType:
    if (done := share_done(status)) is None:
        return Text(", ".join(filter(None, (_position(status), _outlook(status)))), style="bold")
    before = _position(status)
    after = f"{done:4.0%}  {_outlook(status):<19}"
    bar = ProgressBar(1.0, done, width=max(10, WIDTH - len(before) - len(after) - 2))
    line = Table.grid(padding=(0, 1))
    line.add_row(Text(before, style="bold"), bar, Text(after))
    return line


def _position(status: Status) -> str:
    if budget := status.get("budget_tokens"):
        return f"{status.get('tokens_merged') or 0:,.0f} of {budget:,} tokens"
    end = f" of {status['max_steps']:,}" if status.get("max_steps") else ""
    return f"step {status.get('progress') or 0:,}{end}"


def _outlook(status: Status) -> str:
    if status.get("state") in ENDED:
        return ENDED[status["state"]]
    if status.get("state") == "waiting":
        return f"waits for {some_names(status.get('awaited') or ['learners'])}"
    if status.get("state") == "ending" or share_done(status) == 1:
        return "ending"
    states = [learner.get("state") for learner in all_learners(status).values()]
    if states and not {"training", "paused"}.intersection(states):
        return ""  # Nobody trains, so the pace so far says nothing.
    left_s = status["left_s"] if "left_s" in status else _left_by_speed(status)
    return "" if left_s is None else f"{duration(left_s)} left"


def _left_by_speed(status: Status) -> float | None:
    """Estimate the time left from a single status, as if nobody were to wait or pause."""
    if budget := status.get("budget_tokens"):
        rate = sum(learner.get("tokens_per_s") or 0 for learner in _training(status))
        return (budget - status["tokens_merged"]) / rate if rate else None
    if status.get("max_steps") and status.get("step_s") and _training(status):
        step_s = status["step_s"] / status.get("step_worth", 1.0)
        return float((status["max_steps"] - status["progress"]) * step_s)
    return None


def _training(status: Status) -> list[Status]:
    learners = (status.get("learners") or {}).values()
    return [learner for learner in learners if learner and learner.get("state") == "training"]


def _losses(status: Status) -> list[str]:
    own = [
        loss for learner in _training(status) if (loss := finite(learner.get("loss"))) is not None
    ]
    found = {
        "training loss {:.3f}": fmean(own) if own else status.get("loss"),
        "{:,.0f} tokens merged": status.get("tokens_merged"),
    }
    known = [form.format(value) for form, value in found.items() if finite(value) is not None]
    return [validation(status), *known]
