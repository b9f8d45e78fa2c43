"""The syncer's status in detailed tables (`--details`), or in one plain line for a log.

`overview.py` has the short view that a terminal shows by default.
"""

from __future__ import annotations

import re
import string
from collections import Counter
from collections.abc import Iterable, Mapping
from itertools import pairwise
from typing import Any

from rich.cells import cell_len
from rich.console import Console, ConsoleOptions, Group, RenderableType, RenderResult
from rich.table import Table
from rich.text import Text

from dd_lightning.errors import some_names
from dd_lightning.records.site_reports import kind_of
from dd_lightning.records.summary import format_bytes
from dd_lightning.records.tape import finite

DASH = "–"
LINE_WIDTH = 100  # columns
MOST_WARNINGS = 3  # below a table, beside the problems; the event log has all
NAMED = re.compile(r"\b(learner|site) ([\w.-]*\w)")
MOST_TEXT = 60  # characters of a text in a table; the log has the rest
MOST_ROUNDS = 6  # open rounds, a line each
MOST_FRAGMENTS = 24  # whose merges are listed
NAME, ERROR = "learner", "last error"  # titles of columns
WRAPPED_AT = {NAME: 40, ERROR: 20}  # characters
GAP = 2  # between two columns
STATE_STYLES = {
    "training": "green",
    "paused": "yellow",
    "joining": "cyan",
    "finishing": "blue",
    "finished": "dim",
    "has left": "dim",
    "lost": "bold red",
    "away": "bold red",
    "crashed": "bold red",
    "refused": "bold red",
    "unreachable": "bold red",
    "not joined": "yellow",
    "not back": "yellow",
    "queued": "yellow",
    "starting": "cyan",
    "revoked": "dim",
}


class _Forms(string.Formatter):
    """Fills values of a status into a text, and a dash for those that it lacks.

    `{checkpoint.file}` is a text, `{rtt_ms:.0f| ms}` a number with its unit, `{bytes.up:size}` a
    number of bytes.
    """

    def get_field(self, field_name: str, args: Any, kwargs: Mapping[str, Any]) -> Any:
        value, *keys = args[0], *field_name.split(".")
        if keys[0] in kwargs:
            return kwargs[keys[0]], field_name
        for key in keys:
            value = (value or {}).get(key)
        return value, field_name

    def format_field(self, value: Any, format_spec: str) -> str:
        if format_spec == "whole":  # filled in before
            return value
        if not format_spec:
            text = " ".join(str(DASH if value is None else value).split())
            return text if len(text) <= MOST_TEXT else f"{text[: MOST_TEXT - 1]}…"
        form, _, unit = format_spec.partition("|")
        if (number := finite(value)) is None:
            return DASH
        return format_bytes(number) if form == "size" else f"{number:{form}}{unit}"


_fill = _Forms().format


def _shown(learner: Mapping[str, Any] | None) -> Mapping[str, Any]:
    """A learner's row, with a word for how it went."""
    row = learner or {}
    if row.get("kept_out"):
        return {**row, "state": "kept out"}
    if row.get("state") != "gone":
        return row
    return {**row, "state": "finished" if row.get("finished") else "has left"}


def all_learners(status: Mapping[str, Any]) -> dict[str, Mapping[str, Any]]:
    """Return a row for each learner, also for those that have not joined this syncer.

    An absent one has the `state`, `reason` and `tokens_share` of its absence.
    """
    rows = {name: row or {} for name, row in (status.get("learners") or {}).items()}
    for name, absence in (status.get("absent") or {}).items():
        rows[name] = {**rows.get(name, {}), **absence, "tokens_per_s": None}
    return rows


# Tables: a row for each learner, its columns by their titles
TRAINING = {
    "state": "{state}",
    "step": "{step:,.0f}",
    "steps/s": "{steps_per_s:.2f}",
    "tokens/s": "{tokens_per_s:,.0f}",
    "loss": "{loss:.3f}",
    "lr": "{learning_rate:.3g}",
    "version gap": "{version_gap:,.0f}",
    "RTT": "{rtt_ms:.0f| ms}",
    "rounds": "{rounds_share:.0%}",
    "silent": "{silent_s:.1f| s}",
    ERROR: "{last_error}",
}
LINK = {
    "strategy": "{strategy}",
    "slot": "{data_slot:.0f}",
    "generation": "{generation:.0f}",
    "joins": "{joins:.0f}",
    "peer": "{peer}",
    "rho": "{rho_s:.3f| s}",
    "up": "{bytes_up:size}",
    "down": "{bytes_down:size}",
    "up/s": "{bytes_up_per_s:size}",
    "down/s": "{bytes_down_per_s:size}",
    "merged": "{tokens_merged:,.0f}",
    "lost": "{tokens_lost:,.0f}",
    "pending": "{tokens_pending:,.0f}",
}
SYNCERS = {
    "state": "{state}",
    "fragments": "{fragments:.0f}",
    "merges": "{merges:,.0f}",
    "address": "{address}",
}
TITLE = "{t_s:.0f| s} {state}"
RUN = ", run {run_id}, syncer start {epoch:.0f}, up {uptime_s:.0f| s}"
ROUND = (
    "round {round:,.0f} of fragment {fragment:.0f}{kind}, {age_s:.1f| s} old: asked {asked}; "
    "answered {came}; quorum {quorum:.0f}, {phase}"
)
BELOW = """\
round {next_round:,.0f} ({open_rounds:.0f} open), quorum {quorum:.0f}, grace {grace_s:.2f| s}, \
merges {merges:,.0f} (versions {span})
{merges_per_min:.1f} merges/min, effective H {effective_h:.1f} of {sync_every:,.0f}, \
the run's step {progress:,.0f}, rounds in flight at most {max_in_flight:.0f}, \
merges per fragment {per_fragment}
tokens merged {tokens_merged:,.0f}, {sent}
checkpoint {checkpoint.file}{ago:whole}, refused {refusals:,.0f}, \
malformed {malformed:,.0f}, queries refused {refused_queries:,.0f}"""


def render(status: Mapping[str, Any]) -> RenderableType:
    """Two tables of learners, then open rounds, figures of the run, and what is wrong."""
    title = _fill(TITLE + RUN if status.get("run_id") else TITLE, status)
    rounds = (status.get("rounds") or ())[:MOST_ROUNDS]
    versions = status.get("versions") or ()
    merges = " ".join(f"{one:,}" for one in versions[:MOST_FRAGMENTS]) or DASH
    more = " …" if len(versions) > MOST_FRAGMENTS else ""
    span = f"{min(versions)}–{max(versions)}" if versions else DASH
    checkpoint = (status.get("checkpoint") or {}).get("file")
    values = {
        "span": span,
        "per_fragment": merges + more,
        "sent": _sent(status),
        "ago": _fill(" ({checkpoint.age_s:.0f| s} ago)", status) if checkpoint else "",
    }
    lines = [
        Text(title, style="italic"),
        LearnerTable(TRAINING, {"learners": all_learners(status)}),
        LearnerTable(LINK, status),
        *(Text(_open_round(one)) for one in rounds),
        Text(_fill(BELOW, status, **values)),
    ]
    lines += map(Text, filter(None, (validation(status), status.get("task_metric"))))
    return Group(*lines, *causes(status))


class LearnerTable:
    """A row for each learner. Columns that do not fit the terminal go on in a table below, so that
    no number is ever cut; only errors and very long names are wrapped."""

    def __init__(
        self, columns: Mapping[str, str], status: Mapping[str, Any], name: str = NAME
    ) -> None:
        learners = status.get("learners") or {}
        self._name, self._forms = name, {name: "", **columns}
        self._cells = {name: list(learners)} | {
            head: [_fill(form, _shown(one)) for one in learners.values()]
            for head, form in columns.items()
        }

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        heads = [self._name]
        for head in list(self._cells)[1:]:
            needed = sum(self._width(one) + GAP for one in heads) + self._width(head)
            if needed > options.max_width and len(heads) > 1:
                yield from (self._part(heads), Text())
                heads = [self._name]
            heads.append(head)
        yield from (self._part(heads), Text())

    def _width(self, head: str) -> int:
        """The least that a column needs."""
        longest = max(map(cell_len, [head, *self._cells[head]]))
        return min(longest, WRAPPED_AT.get(head, longest))

    def _part(self, heads: list[str]) -> Table:
        table = Table(box=None, pad_edge=False, header_style="bold underline")
        for head in heads:
            justify = "right" if ":" in self._forms[head] else "left"
            least = self._width(head)
            # An error gets what is left. Older versions of rich add padding to a given width.
            wraps = head == ERROR or max(map(cell_len, [head, *self._cells[head]])) > least
            width = least if wraps and head != ERROR else None
            table.add_column(head, justify=justify, width=width, no_wrap=not wraps, overflow="fold")
        for row in zip(*(self._cells[head] for head in heads), strict=True):
            cells = dict(zip(heads, row, strict=True))
            styles = {"state": STATE_STYLES.get(cells.get("state", ""), ""), ERROR: "red"}
            table.add_row(*(Text(cell, style=styles.get(head, "")) for head, cell in cells.items()))
        return table


def _open_round(one: Mapping[str, Any]) -> str:
    if one["merging"]:
        phase = "being merged"
    elif one["grace_left_s"] is None:
        phase = "waits for its quorum"
    else:
        phase = f"grace {one['grace_left_s']:.2f} s left"
    came, asked = (", ".join(one[name]) or "nobody" for name in ("contributed", "roster"))
    kind = " (recovery merge)" if one["reanchor"] else ""
    return _fill(ROUND, one, kind=kind, came=came, asked=asked, phase=phase)


def plain_line(status: Mapping[str, Any]) -> str:
    """One line for a log. What does not fit in `LINE_WIDTH` is left out, the least useful first."""
    head = _fill("{t_s:.0f| s}", status)
    if "progress" in status:
        form = " | step {progress:,.0f}" + " of {max_steps:,.0f}" * bool(status.get("max_steps"))
        head += _fill(form, status)
    states = Counter(_shown(one).get("state") or DASH for one in all_learners(status).values())
    if "loss" in status:  # data-parallel training has one model, and no merges
        parts, last = [_fill("training loss {loss:.3f}", status)], []
    else:
        parts = [", ".join(f"{n} {state}" for state, n in states.most_common()) or "no learner yet"]
        last = [_fill("{tokens_merged:,.0f} tokens merged", status), _sent(status)]
    syncers = [one["state"] for one in status.get("syncers") or ()]
    parts += [f"{syncers.count('away')} of {len(syncers)} syncers away"] * ("away" in syncers)
    parts.append(validation(status, name="val loss"))
    parts += [f"{duration(status['left_s'])} left"] if status.get("left_s") else []
    return fitted([head, *parts, *last], " | ")


def validation(status: Mapping[str, Any], name: str = "validation loss") -> str:
    """Return the newest validation loss with the step of its weights; "" if there is none."""
    if (loss := finite(status.get("validation_loss"))) is None:
        return ""
    step = status.get("validation_step")
    return f"{name} {loss:.4f}" + ("" if step is None else f" at step {step:,}")


def fitted(parts: Iterable[str], between: str) -> str:
    """Join the parts, and pass over each one that would take the line beyond `LINE_WIDTH`."""
    line = ""
    for part in parts:
        longer = between.join(filter(None, (line, part)))
        line = longer if cell_len(longer) <= LINE_WIDTH else line
    return line


def causes(status: Mapping[str, Any]) -> list[RenderableType]:
    """Return the table of several syncers, all problems, the refusals, and the newest warnings."""
    syncers = {str(index): one for index, one in enumerate(status.get("syncers") or ())}
    table = [LearnerTable(SYNCERS, {"learners": syncers}, name="syncer")] if syncers else []
    problems = status.get("problems") or []
    refused = [
        f"{one['who']} was refused {duration(one['age_s'])} ago: {one['reason']}"
        for one in status.get("refused") or ()
    ]
    warnings = [one for one in status.get("warnings") or () if one not in problems]
    texts = [*said_once(problems), *said_once(refused)[-MOST_WARNINGS:]]
    texts += said_once(warnings)[-MOST_WARNINGS:]
    return [*table, *(Text(f"warning: {text}", style="yellow") for text in texts)]


def split_learner(text: str) -> tuple[str, str]:
    """Return the first learner or site that a message names, and its kind: the message without
    that name and without numbers. A message that names none is a kind of its own."""
    if (found := NAMED.search(text)) is None:
        return "", text
    return found[2], kind_of(text.replace(found[0], found[1]))


def said_once(texts: Iterable[str]) -> list[str]:
    """Return the first message of each kind, with the other learners for which it holds."""
    kinds: dict[str, dict[str, str]] = {}
    for text in texts:
        name, kind = split_learner(text)
        kinds.setdefault(kind, {}).setdefault(name, text)
    return [
        next(iter(each.values())) + f" (likewise {some_names([*each][1:], 4)})" * (len(each) > 1)
        for each in kinds.values()
    ]


def duration(seconds: float) -> str:
    """Return `42 s`, `5 min 08 s`, `2 h 05 min` or `12 d 03 h`."""
    units = (("d", 86400), ("h", 3600), ("min", 60), ("s", 1))
    for (large, large_s), (small, small_s) in pairwise(units):
        count, rest = divmod(round(seconds), large_s)
        if count:
            return f"{count} {large} {rest // small_s:02d} {small}"
    return f"{round(seconds)} s"


def _sent(status: Mapping[str, Any]) -> str:
    """Bytes that learners have sent and received."""
    return _fill(
        "up {up:size}, down {down:size}",
        {"up": status.get("bytes_up"), "down": status.get("bytes_down")},
    )
