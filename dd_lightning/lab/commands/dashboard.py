"""Serve Aim's web pages for the runs made with logger=aim, until Ctrl-C.

They open on the given sweep, grouped by its settings with the seeds aggregated, or on the given
run, or else on the newest run. Further pages show the loss by steps, by time and by bytes.

Example:
  dd-lightning dashboard runs/sweep --port 43800
"""

from __future__ import annotations

import socket
import sys
from importlib.util import find_spec
from pathlib import Path

from dd_lightning.commands.parsing import OneLineParser
from dd_lightning.errors import ExitCode, SettingError
from dd_lightning.extras import how_to_install
from dd_lightning.host.interrupt import Interrupt
from dd_lightning.lab.report.aim_view import Shown, aim_pages, shown_of
from dd_lightning.supervision.ending import end_all
from dd_lightning.supervision.processes import Child, scrubbed_environment
from dd_lightning.transport.addresses import free_pair

WATCH_S = 0.2
END_S = 3.0
# Aim has no `python -m aim`, and its script is not beside this Python where it is borrowed.
AIM = "from aim.cli.cli import cli_entry_point; cli_entry_point()"
NO_RUNS = (
    "{repo} has no .aim: no run was logged there yet. Do: make demo, or dd-lightning launch "
    "'logger=[csv,aim]' ... from that folder; or give the folder with --repo."
)


def main(argv: list[str]) -> int:
    """Serve Aim's dashboard until SIGINT or SIGTERM.

    Return 1 if Aim ends by itself, and 2 if there is no `.aim` folder.
    """
    parser = OneLineParser(prog="dd-lightning dashboard", description=__doc__)
    parser.add_argument("folder", type=Path, nargs="?", help="Open this sweep or run.")
    parser.add_argument(
        "--repo",
        type=Path,
        help="Name the folder that holds .aim (default: the runs' logger.aim.repo, or the "
        "current folder).",
    )
    parser.add_argument(
        "--host", default="127.0.0.1", help="Listen on this address (default: %(default)s)."
    )
    parser.add_argument(
        "--port",
        type=int,
        default=43800,
        help="Listen on this port; 0 picks a free one (default: %(default)s).",
    )
    arguments = parser.parse_args(argv)
    if find_spec("aim") is None:
        raise SettingError(how_to_install("aim"))
    shown = shown_of(arguments.folder) if arguments.folder else None
    arguments.repo = arguments.repo or Path(shown.repo if shown else ".")
    if not (arguments.repo / ".aim").is_dir():
        print(NO_RUNS.format(repo=arguments.repo.absolute()), file=sys.stderr)
        return ExitCode.WRONG_SETTING
    arguments.port = arguments.port or free_pair(arguments.host)
    if _answers(arguments.host, arguments.port):
        raise SettingError(f"--port is {arguments.port}, which is in use; allowed: a free port.")
    command = [sys.executable, "-c", AIM, "up", "--repo", str(arguments.repo)]
    command += ["--host", arguments.host, "--port", str(arguments.port)]
    log = arguments.repo / ".aim" / "dashboard.log"
    has_printed_url = False
    with Interrupt() as interrupt:
        # `aim up` starts a server that outlives it; a Child is ended with all that it started
        child = Child("aim", command, log, scrubbed_environment(threads=1))
        print(f"Aim starts, which takes some seconds (Ctrl-C ends it; log: {log})", flush=True)
        while not interrupt.requested and child.wait(WATCH_S) is None:
            if not has_printed_url and _answers(arguments.host, arguments.port):
                print(_opening(f"http://{arguments.host}:{arguments.port}", shown), flush=True)
                has_printed_url = True
        end_all([child], END_S)
    if not interrupt.requested:
        print(f"{child.description()}:\n{child.tail()}", file=sys.stderr)
    return 0 if interrupt.requested else 1


def _opening(server: str, shown: Shown | None) -> str:
    """Return the URL of the overview and a line for each further page, or Aim's start page."""
    try:
        (_, first), *others = aim_pages(server, shown).items()
    except OSError as error:
        print(f"warning: Aim did not take the overview ({error})", file=sys.stderr)
        return server
    return "\n".join([first, *(f"by {axis}: {url}" for axis, url in others)])


def _answers(host: str, port: int) -> bool:
    with socket.socket() as probe:
        probe.settimeout(WATCH_S)
        return probe.connect_ex((host, port)) == 0
