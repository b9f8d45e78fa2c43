"""Show the progress, learners and problems of a run, from any machine.

The exit code is 1 if no syncer answers, as after the run's end, and 3 if the run has problems.
A simulated run has no syncer to ask, so its folder gives 2.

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
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, Self

from rich.console import Console, Group
from rich.live import Live
from rich.table import Column, Table
from rich.text import Text

from dd_lightning.commands.parsing import OneLineParser
from dd_lightning.errors import ExitCode, SettingError
from dd_lightning.files import local_path
from dd_lightning.records.live import plain_line, render
from dd_lightning.records.overview import ENDED, TimeLeft, overview
from dd_lightning.records.tape import SUMMARY, clean
from dd_lightning.stored.event_log import migrate_status
from dd_lightning.syncer.opening import open_run
from dd_lightning.transport.addresses import each_syncer, locate, parse_address
from dd_lightning.transport.keys import OF_ITS_USER, OPERATOR, key_file, load_dial_keys
from dd_lightning.transport.learner_channel import Declined, OperatorChannel
from dd_lightning.transport.rendezvous import lookup

# --- How an operator's command reaches a running syncer: by address or run folder, bounded --------


UNREACHABLE, UNWELL = ExitCode.FAILED, ExitCode.UNWELL
KEYS_FOLDER = "keys"  # of a run whose launcher has made key files
TIMEOUT_S = 5.0
CONNECT_S = 60.0  # at most, however long the answer may take
EVERY_S = 1.0  # between two looks of --watch
NARROWEST = 150  # columns where stdout is no terminal: a file wraps nothing
NOT_THE_FIRST = "{0} is syncer {1} of {2}; give the address of number 0, or the run's folder"


def add_arguments(parser: argparse.ArgumentParser, timeout_s: float) -> None:
    """What every command that asks a syncer takes."""
    parser.add_argument(
        "target",
        help="Give the run's folder, or the syncer's address as tcp://HOST:PORT. Of several "
        "syncers, give the first.",
    )
    parser.add_argument(
        "--key",
        metavar="FILE",
        help="Authenticate with this operator's key file (default: the launcher's key in the "
        "run's folder, or else your own key).",
    )
    parser.add_argument(
        "--timeout",
        type=float,
        default=timeout_s,
        help="Wait this many seconds for an answer (default: %(default)g).",
    )


def address_of(where: str) -> str:
    """Return a syncer's address: the one given, or that in its folder.

    Raises:
        ValueError: neither an address nor a folder in which a syncer has run.
    """
    if "://" in where:
        return str(parse_address(where))
    has_listened = (Path(where) / "syncer" / "ports.json").is_file()
    if not has_listened and (Path(where) / SUMMARY).is_file():
        raise SettingError(
            f"the run in {where} has ended, so there is no syncer to ask. For its results: "
            f"dd-lightning report {shlex.quote(str(where))}"
        )
    if not has_listened:
        raise SettingError(
            f"target is {where!r}, which holds no syncer/ports.json; allowed: tcp://HOST:PORT "
            "as the syncer prints it, or the folder of a run, on this machine or shared."
        )
    try:
        return str(locate(where))
    except FileNotFoundError as error:
        raise SettingError(f"{error}. Give tcp://HOST:PORT, as the syncer printed it.") from error


class Asker:
    """Asks the (first) syncer of a run. Used in a `with` block.

    It connects when needed, and anew after a failure.

    Args:
        target, timeout_s, key: as `add_arguments` has them.
    """

    def __init__(self, target: str, timeout_s: float = TIMEOUT_S, key: Path | None = None) -> None:
        if not timeout_s > 0:
            raise SettingError(f"--timeout is {timeout_s:g}; allowed: seconds above 0.")
        self.timeout_s = timeout_s
        self.target = target
        try:
            self._address = address_of(each_syncer(target)[0])
        except PermissionError as error:
            raise SettingError(
                f"{error.filename} cannot be read, since a run's folder is private to its owner. "
                "Give the syncer's address, and an operator's key with --key."
            ) from error
        key = None if key is None else local_path("--key", key)
        if key is None:  # what the launcher made in a run folder
            made = key_file(Path(target) / KEYS_FOLDER, OPERATOR, OPERATOR)
            key = made if made.is_file() else None
        self._keys = load_dial_keys(key) if key is not None else None
        self._channel: OperatorChannel | None = None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        if self._channel is not None:
            self._channel.close()
            self._channel = None

    def ask(self, what: str, body: dict[str, Any] | None = None) -> dict[str, Any]:
        """The answer's body; each question has the timeout, connecting included.

        Raises:
            Declined: the syncer says why it does not, or it is not the first of several.
            OSError: it cannot be reached, or did not answer.
        """
        deadline = time.monotonic() + self.timeout_s
        try:
            channel = self._channel or self._connect(deadline)
            return channel.ask(what, max(0.01, deadline - time.monotonic()), body=body)
        except Declined:  # the connection still works
            raise
        except OSError:
            self.__exit__()
            raise

    def count_syncers(self) -> int:
        """Return how many syncers the run has. Raises as `ask`."""
        return int((self.ask("status")["shard"] or "0/1").partition("/")[2])

    def _connect(self, deadline: float) -> OperatorChannel:
        found = lookup(self._address, min(self.timeout_s, CONNECT_S))
        if found.part[0]:
            raise Declined(NOT_THE_FIRST.format(self._address, *found.part))
        left_s = min(max(0.01, deadline - time.monotonic()), CONNECT_S)
        self._channel = OperatorChannel(found, connect_timeout_s=left_s, keys=self._keys)
        return self._channel

    def ask_or_tell(self, what: str) -> dict[str, Any] | None:
        """As `ask`; None where there is no answer, once stderr says why in one line."""
        try:
            return self.ask(what)
        except OSError as error:
            ending = "" if isinstance(error, Declined) else _ending(self.target)
            print(ending or _unreachable(self._address, error), file=sys.stderr)
            return None


def _ending(target: str) -> str:
    """Return a line on how the run in this folder has ended; "" unless its last status says so."""
    if "://" in target:
        return ""
    try:
        status = json.loads((open_run(target).checkpoints / "status.json").read_bytes())
    except (OSError, ValueError):
        return ""
    if status.get("state") not in ENDED:
        return ""
    folder = shlex.quote(target)
    step = migrate_status(status)["progress"]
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
        advice = f"set --key to an operator's key file. {OF_ITS_USER}"
        return f"the syncer at {address} asks for a key: {advice}"
    return (
        f"no answer of a syncer at {address} ({cause}). It may have ended or be starting, or the "
        "address is not the one that it printed (RUN/syncer/ports.json has it). For a run that has "
        "ended, see `dd-lightning report RUN`."
    )


def _one_line(error: OSError) -> str:
    return " ".join(str(error).split())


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
