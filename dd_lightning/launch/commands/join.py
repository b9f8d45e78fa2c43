"""Run one site's learner, and restart it when it crashes.

`dd-lightning run --sites` and `launch --sites` write a file for each site. That file names the code
to run, so take it only from somebody you trust. If the syncer moves to another address, copy the
new file over the old one or give it to another `join`, and the running learner reconnects.

Example:
  dd-lightning join tokyo.site
  dd-lightning join tokyo.site task.data.train=/data/ja slurm.gpus_per_node=8
  torchrun --nproc-per-node 8 --no-python dd-lightning join tokyo.site
"""

from __future__ import annotations

import argparse
import functools
import os
from collections.abc import Callable
from pathlib import Path

import msgspec

from dd_lightning.algorithm.checks import refuse
from dd_lightning.commands.parsing import OneLineParser
from dd_lightning.errors import ExitCode, SettingError, report_error
from dd_lightning.experiment.settings.site_settings import parse_entry
from dd_lightning.files import local_path
from dd_lightning.host.interrupt import Interrupt
from dd_lightning.launch.sites import background
from dd_lightning.launch.sites.local_site import LocalSite, rank_in_job
from dd_lightning.launch.sites.runner import SiteRunner
from dd_lightning.launch.sites.site_file import OF_A_PLAN, FileWatch, SiteFile, write_addresses
from dd_lightning.launch.sites.syncer_file import is_syncer_file, run_syncer
from dd_lightning.settings.masking import mask_output
from dd_lightning.transport.keys import make_private_folder


def main(argv: list[str]) -> int:
    """Run the site, and return the last exit code of its learner."""
    arguments = _parser().parse_intermixed_args(argv)
    if arguments.wait is not None and not arguments.wait >= 0:
        raise refuse("--wait", arguments.wait, "seconds >= 0")
    parent = local_path("--folder", arguments.folder).expanduser().absolute()
    if is_syncer_file(path := local_path("FILE", arguments.file)):
        if arguments.check or arguments.background or arguments.stop:
            raise SettingError(f"{path} is a syncer's file, which takes only --folder and --once.")
        return run_syncer(path.absolute(), parent, arguments.settings, arguments.once)
    read = functools.partial(_read, arguments, parent, os.environ.get("DD_PROXY"))
    watch = FileWatch(path, read)
    file = watch.new_file() or read(path)  # which says why there is none
    folder = parent / file.stem
    try:
        make_private_folder(folder)
    except OSError as error:
        fix = f"{error.strerror}."
        raise refuse(f"site {file.name}: --folder", str(parent), "a writable one", fix) from error
    if arguments.tunnel is not None:
        ports = range(arguments.tunnel, arguments.tunnel + file.settings.get("syncers", 1))
        write_addresses(folder, [f"tcp://127.0.0.1:{port}" for port in ports])
    wait_s = file.settings["timeouts"]["connect"] if arguments.wait is None else arguments.wait
    with Interrupt() as interrupt:
        site = LocalSite(file, parent, interrupt)
        runner = SiteRunner(site, wait_s, watch)
        entry = parse_entry(arguments.settings)
        if entry.get("setup") and file.settings["launcher"]["name"] == "local":
            site.say("setup has no effect without slurm or ray. Run it before `join`")
        for key in sorted(entry.keys() & OF_A_PLAN):
            advice = "; learner.devices sets a task's ranks" if key == "gpus" else ""
            site.say(f"{key} only describes a site for a plan, and has no effect here{advice}")
        return _exit_code(site, lambda: _carry_out(arguments, runner))


def _read(given: argparse.Namespace, parent: Path, proxy: str | None, path: Path) -> SiteFile:
    """Return the site's file with the settings of the command line and the environment."""
    file = SiteFile.read(path)
    if proxy and file.proxy != "":  # jobs of Slurm and Ray get it by the file
        file = msgspec.structs.replace(file, proxy=proxy)
    file = file.overridden(parse_entry(given.settings))
    mask_output(msgspec.to_builtins(file))
    if given.tunnel is None:
        return file
    return msgspec.structs.replace(file, address=str(parent / file.stem), proxy="")


def _carry_out(given: argparse.Namespace, runner: SiteRunner) -> int:
    """Do what the flags ask: stop, attach, check or run the site. Return the exit code."""
    site = runner.site
    if given.stop:
        return background.stop(site)
    if given.background:
        return background.attach(site)
    if given.once or rank_in_job() is not None:
        site.unpack()
        return runner.check() if given.check else runner.run(once=True)
    if background.is_running(site.folder) and not (given.check or site.is_unpacked):
        site.unpack()
        site.say(f"the `join` that runs in {site.folder} takes this file")
        return ExitCode.FINISHED
    with background.only_join(site.folder):
        site.unpack()
        code = _exit_code(site, runner.check if given.check else lambda: runner.run(once=False))
        (site.folder / background.LOCK).write_text(f"{code:d}")
        return code


def _exit_code(site: LocalSite, work: Callable[[], int]) -> int:
    """Run `work` and return its exit code. A failure is printed with the site's name."""
    try:
        return work()
    except KeyboardInterrupt:
        return site.code_of_leaving()
    except Exception as error:
        code = report_error(error, f"site {site.file.name}: ")
        return site.code_of_leaving() if site.is_told_to_end() else code


def _parser() -> argparse.ArgumentParser:
    parser = OneLineParser(prog="dd-lightning join", description=__doc__)
    add = parser.add_argument
    add(
        "file",
        metavar="FILE",
        help="Give the site's file, such as tokyo.site, or a further syncer's.",
    )
    add(
        "settings",
        nargs="*",
        default=[],
        metavar="KEY=VALUE",
        help="Override the site's settings, with the keys of sites.yaml.",
    )
    add(
        "--folder",
        default="outputs",
        metavar="DIR",
        help="Keep the site's checkpoints and logs below this folder (default: outputs).",
    )
    add(
        "--wait",
        type=float,
        metavar="SECONDS",
        help="Wait this long for the syncer to answer (default: timeouts.connect).",
    )
    add("--tunnel", type=int, help=argparse.SUPPRESS)  # its port, given by the launcher
    actions = parser.add_mutually_exclusive_group()
    for flag, about in (
        ("--check", "Check the version, connection, device and data, without training."),
        ("--once", "Start the learner once, and leave restarts to a scheduler or torchrun."),
        ("--background", "Keep training if the terminal closes. Run it again to reattach."),
        ("--stop", "Make the site leave the run."),
    ):
        actions.add_argument(flag, action="store_true", help=about)
    return parser
