"""Show the progress, learners and problems of a run, from any machine.

The exit code is 1 if no syncer answers, as after the run's end, and 3 if the run has problems.

Examples:
  dd-lightning status runs/a --watch
  dd-lightning status tcp://HOST:29400 --key keys/operator-operator.key --json
"""

from __future__ import annotations

import argparse
import json
import os
import shlex
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Self

from rich.console import Console, Group
from rich.live import Live
from rich.table import Column, Table
from rich.text import Text

from dd_lightning.commands.parsing import OneLineParser
from dd_lightning.errors import ExitCode, SettingError
from dd_lightning.files import local_path
from dd_lightning.records import SUMMARY, clean, plain_line, render
from dd_lightning.records.overview import ENDED, TimeLeft, overview
from dd_lightning.records.whole_status import whole_status
from dd_lightning.transport import (
    OPERATOR,
    Declined,
    DialKeys,
    OperatorChannel,
    each_syncer,
    key_file,
    load_dial_keys,
    locate,
    lookup,
    parse_address,
)

# --- How an operator's command reaches a running syncer: by address or run folder, bounded --------


UNREACHABLE, UNWELL = ExitCode.FAILED, ExitCode.UNWELL
KEYS_FOLDER = "keys"  # of a run that the launcher started with launcher.keys=true
TIMEOUT_S = 5.0
CONNECT_S = 60.0  # at most, however long the answer may take
EVERY_S = 1.0  # between two looks of --watch
NARROWEST = 150  # columns where stdout is no terminal: a file wraps nothing
Answer = dict[str, Any] | OSError


def add_arguments(parser: argparse.ArgumentParser, timeout_s: float) -> None:
    """What every command that asks a syncer takes."""
    parser.add_argument(
        "target",
        help="Give the run's folder, or the syncer's address as tcp://HOST:PORT. Separate "
        "the addresses of several syncers by commas.",
    )
    parser.add_argument(
        "--key",
        metavar="FILE",
        help="Authenticate with this operator's key file (default: the launcher's key in the "
        "run's folder).",
    )
    parser.add_argument(
        "--timeout",
        type=float,
        default=timeout_s,
        help="Wait this many seconds for an answer (default: %(default)g).",
    )


def addresses_of(target: str) -> list[str]:
    """Of each syncer: those given, or of the run's folder.

    Raises:
        ValueError: neither an address nor a folder in which a syncer has run.
    """
    if "://" in target:
        return [str(parse_address(one)) for one in target.split(",")]
    folders = each_syncer(target)
    for folder in folders:
        has_listened = (Path(folder) / "syncer" / "ports.json").is_file()
        if not has_listened and (Path(folder) / SUMMARY).is_file():
            raise SettingError(
                f"the run in {folder} has ended, so there is no syncer to ask. For its results: "
                f"dd-lightning report {shlex.quote(str(folder))}"
            )
        if not has_listened:
            raise SettingError(
                f"target is {folder!r}, which holds no syncer/ports.json; allowed: tcp://HOST:PORT "
                "as the syncer prints it, or the folder of a run, on this machine or shared."
            )
    try:
        return [str(locate(folder)) for folder in folders]
    except FileNotFoundError as error:
        raise SettingError(f"{error}. Give tcp://HOST:PORT, as the syncer printed it.") from error


class _Line:
    """To one syncer; connects when needed, and anew after a failure."""

    def __init__(self, address: str, keys: DialKeys | None) -> None:
        self.address, self._keys = address, keys
        self._channel: OperatorChannel | None = None

    def ask(
        self, what: str, timeout_s: float, cut: int = 0, body: dict[str, Any] | None = None
    ) -> dict[str, Any] | OSError:
        """The answer's body, connecting included; or why there is none."""
        deadline = time.monotonic() + timeout_s
        try:
            if self._channel is None:
                found = lookup(self.address, min(timeout_s, CONNECT_S))
                left_s = min(max(0.01, deadline - time.monotonic()), CONNECT_S)
                self._channel = OperatorChannel(found, connect_timeout_s=left_s, keys=self._keys)
            return self._channel.ask(what, max(0.01, deadline - time.monotonic()), cut, body)
        except OSError as error:
            if not isinstance(error, Declined):  # after that the connection still works
                self.close()
            return error

    def close(self) -> None:
        if self._channel is not None:
            self._channel.close()
            self._channel = None


class Asker:
    """Asks the syncer of a run, or all of several at once. Used in a `with` block.

    Args:
        target, timeout_s, key: as `add_arguments` has them.
    """

    def __init__(self, target: str, timeout_s: float = TIMEOUT_S, key: Path | None = None) -> None:
        if not timeout_s > 0:
            raise SettingError(f"--timeout is {timeout_s:g}; allowed: seconds above 0.")
        self.timeout_s = timeout_s
        self.target = target
        addresses = addresses_of(target)
        key = None if key is None else local_path("--key", key)
        if key is None:  # what the launcher made in a run folder
            made = key_file(Path(target) / KEYS_FOLDER, OPERATOR, OPERATOR)
            key = made if made.is_file() else None
        self._keys = load_dial_keys(key) if key is not None else None
        self._lines = [_Line(address, self._keys) for address in addresses]
        self._last_statuses: list[Answer] = []

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for line in self._lines:
            line.close()

    def ask(self, what: str) -> dict[str, Any]:
        """The answer's body; each question has the timeout, connecting included. Of several syncers
        the status is that of those that answer, with a warning about the others.

        Raises:
            Declined: the syncer says why it does not, or the address of one is not known.
            OSError: it cannot be reached, or did not answer.
        """
        answers = self._statuses()
        bodies, errors = _apart(answers)
        count, lacking = len(self._lines), self._lacking(bodies[0])
        if what == "status":
            said = [_one_line(one) if isinstance(one, OSError) else one for one in answers]
            status = bodies[0] if count == 1 else whole_status(said)
            status["warnings"] += [f"this is a part of the run: {lacking}"] if lacking else []
            return status
        if lacking:
            raise Declined(lacking)
        if what == "checkpoint" and len(self._lines) > 1:
            cut = 1 + max(one["number"] for one in self._of_all("last_cut"))
            return _one_cut(self._of_all(what, cut))
        bodies, errors = _apart(self._of_each(what))
        if not bodies:
            raise errors[0]
        if errors:  # of several syncers only a stop is left
            raise Declined(
                f"the run ends, but only {len(bodies)} of its {count} syncers were told "
                f"({_one_line(errors[0])}). The others' parts stay at their last checkpoints; "
                "where one still runs, end it there."
            )
        return bodies[0]

    def count_syncers(self) -> int:
        """How many the run has. Raises as `ask`, unless all of them answer."""
        bodies, errors = _apart(self._statuses())
        if errors:
            raise errors[0]
        if lacking := self._lacking(bodies[0]):
            raise Declined(lacking)
        return len(bodies)

    def ask_each(self, what: str, fields: Sequence[Mapping[str, Any]]) -> list[dict[str, Any]]:
        """Ask one syncer after the other, each with a `Query.body` of its own. Raises as `ask`."""
        bodies = []
        for line, own in zip(self._lines, fields, strict=True):
            if isinstance(answer := line.ask(what, self.timeout_s, body=dict(own)), OSError):
                raise answer
            bodies.append(answer)
        return bodies

    def ask_all(self, what: str, body: dict[str, Any], timeout_s: float) -> list[Answer]:
        """Ask all syncers that gave the last status at once. Return each answer or error."""
        statuses = self._last_statuses
        for status in _apart(statuses)[0]:
            if lacking := self._lacking(status):
                return [Declined(lacking)]

        def ask(line: _Line, status: Answer) -> Answer:
            return status if isinstance(status, OSError) else line.ask(what, timeout_s, body=body)

        with ThreadPoolExecutor(len(self._lines)) as threads:
            each = map if len(self._lines) == 1 else threads.map
            return list(each(ask, self._lines, statuses))

    def _lacking(self, status: Mapping[str, Any]) -> str:
        """What to say if the run has syncers whose addresses are not known."""
        count = int((status["shard"] or "0/1").partition("/")[2])
        if count <= len(self._lines):
            return ""
        return (
            f"the run has {count} syncers; give all addresses, or its folder (given: {self._where})"
        )

    @property
    def _where(self) -> str:
        return ", ".join(line.address for line in self._lines)

    def _statuses(self) -> list[Answer]:
        """Of at least one. Number 0 alone stands for all whose addresses it knows."""
        answers = self._last_statuses = self._of_each("status")
        bodies, errors = _apart(answers)
        if not bodies:
            raise errors[0]
        first = bodies[0]
        if len(self._lines) == 1 and first.get("other_shards") and first["shard"].startswith("0/"):
            self._lines += [_Line(address, self._keys) for address in first["other_shards"]]
            return self._statuses()
        return answers

    def _of_all(self, what: str, cut: int = 0) -> list[dict[str, Any]]:
        bodies, errors = _apart(self._of_each(what, cut))
        if errors:  # where one refuses a cut, the others only see that nobody records
            raise type(errors[0])("; ".join(map(_one_line, errors)))
        return bodies

    def _of_each(self, what: str, cut: int = 0) -> list[Answer]:
        with ThreadPoolExecutor(len(self._lines)) as threads:
            each = map if len(self._lines) == 1 else threads.map  # Ctrl-C ends a plain call at once
            return list(each(lambda line: line.ask(what, self.timeout_s, cut), self._lines))

    def ask_or_tell(self, what: str) -> dict[str, Any] | None:
        """As `ask`; None where there is no answer, once stderr says why in one line."""
        try:
            return self.ask(what)
        except OSError as error:
            ending = "" if isinstance(error, Declined) else _ending(self.target)
            print(ending or _unreachable(self._where, error), file=sys.stderr)
            return None


def _apart(answers: Sequence[Answer]) -> tuple[list[dict[str, Any]], list[OSError]]:
    bodies = [answer for answer in answers if isinstance(answer, dict)]
    return bodies, [answer for answer in answers if isinstance(answer, OSError)]


def _ending(target: str) -> str:
    """Return a line on how the run in this folder has ended; "" unless its last status says so."""
    if "://" in target:
        return ""
    try:
        status = json.loads((Path(each_syncer(target)[0]) / "syncer" / "status.json").read_bytes())
    except (OSError, ValueError):
        return ""
    if status.get("state") not in ENDED:
        return ""
    folder = shlex.quote(target)
    step = status.get("progress", status["run_clock"])  # absent before 0.3.0
    advice = f"For its results: dd-lightning report {folder}"
    if status["state"] != "finished":
        advice = f"A resume continues it. {advice}"
    return (
        f"the run has {ENDED[status['state']]} at step {step:,}, with "
        f"{status['tokens_merged']:,.0f} tokens. {advice}"
    )


def _unreachable(address: str, error: OSError) -> str:
    """One line that says what to look at."""
    cause = _one_line(error).replace(". Is the syncer running there?", "")
    if isinstance(error, Declined):
        return cause
    if "asks for a key" in cause:
        return f"the syncer at {address} asks for a key: set --key to an operator's key file."
    return (
        f"no answer of a syncer at {address} ({cause}). It may have ended or be starting, or the "
        "address is not the one that it printed (RUN/syncer/ports.json has it). For a run that has "
        "ended, see `dd-lightning report RUN`."
    )


def _one_line(error: OSError) -> str:
    return " ".join(str(error).split())


def _one_cut(parts: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
    """The first syncer's manifest, with the files of all; and each one's own."""
    files = dict.fromkeys(file for part in parts for file in part["files"])
    return {**parts[0], "files": list(files), "syncers": parts}


# --- The command ----------------------------------------------------------------------------------


def _history(status: Mapping[str, Any]) -> list[Table]:
    """The table of the checkpoints that are kept, if there are any."""
    numbers = (Column(name, justify="right") for name in ("step", "tokens", "training loss"))
    table = Table("checkpoint", *numbers, "", box=None, pad_edge=False)
    for one in status.get("checkpoints", ()):
        loss = "" if one["loss"] is None else f"{one['loss']:.4f}"
        marks = {"is_snapshot": "snapshot", "is_mixed": "fragments of different steps"}
        marks["is_replaced"] = "replaced"
        kind = ", ".join(text for name, text in marks.items() if one.get(name))
        table.add_row(Text(one["file"]), str(one["step"]), f"{one['tokens']:,}", loss, kind)
    return [table] if table.rows else []


def _is_one_output() -> bool:
    """Whether stdout and stderr lead to the same terminal, pipe or file."""
    try:
        return os.path.sameopenfile(sys.stdout.fileno(), sys.stderr.fileno())
    except (OSError, ValueError):  # as in a notebook
        return False


def _without_problems(status: Mapping[str, Any]) -> dict[str, Any]:
    """Return the status without the sentences that stderr gets."""
    warnings = [text for text in status["warnings"] if text not in status["problems"]]
    return {**status, "problems": [], "warnings": warnings}


def _watch(asker: Asker, status: dict[str, Any]) -> Iterator[tuple[dict[str, Any], str]]:
    """Looks again and again, without end: the newest status, and why the syncer is away, or ""."""
    away, heard_s = "", time.monotonic()
    while True:
        yield status, away
        time.sleep(EVERY_S)
        try:
            status, away, heard_s = asker.ask("status"), "", time.monotonic()
        except OSError as error:
            away_s = time.monotonic() - heard_s
            away = f"the syncer is away since {away_s:.0f} s: {_one_line(error)}"
            away = _ending(asker.target) or away


def main(argv: list[str]) -> int:
    """Show the run. Exit code 1: no syncer answers; 3: the run is unwell. stderr says why."""
    parser = OneLineParser(prog="dd-lightning status", description=__doc__)
    add_arguments(parser, TIMEOUT_S)
    parser.add_argument("--watch", action="store_true", help="Refresh until you press Ctrl-C.")
    parser.add_argument(
        "--json",
        action="store_true",
        help="Print one JSON object, or with --watch one on each line.",
    )
    parser.add_argument(
        "--details",
        action="store_true",
        help="Also show the links, the open rounds, the versions, and the merged and lost tokens.",
    )
    arguments = parser.parse_args(argv)
    show, time_left = render if arguments.details else overview, TimeLeft()
    try:
        with Asker(arguments.target, arguments.timeout, arguments.key) as asker:
            status = asker.ask_or_tell("status")
            if status is None:
                return UNREACHABLE
            looks = _watch(asker, status) if arguments.watch else [(status, "")]
            if arguments.json:
                for status, away in looks:
                    found = clean({"away": away} if away else status)
                    print(json.dumps(found, allow_nan=False), flush=True)
            elif not arguments.watch:
                width = None if sys.stdout.isatty() else NARROWEST
                shown = _without_problems(status) if _is_one_output() else status
                Console(width=width).print(show(shown), *_history(status))
            elif not sys.stdout.isatty():
                for status, away in looks:
                    status = time_left.add_to(status, time.monotonic())
                    print(away or plain_line(status), flush=True)
            else:
                with Live(auto_refresh=False) as live:
                    for status, away in looks:
                        notice = [Text(away, style="bold red")] if away else []
                        status = time_left.add_to(status, time.monotonic())
                        live.update(Group(*notice, show(status)), refresh=True)
    except KeyboardInterrupt:
        return 0 if arguments.watch else ExitCode.INTERRUPTED
    for problem in status["problems"]:
        print(f"unwell: {problem}", file=sys.stderr)
    return UNWELL if status["problems"] else 0
