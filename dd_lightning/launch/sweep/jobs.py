"""Prepares a job of a sweep in its folder: its defaults, its mirror, and room to begin anew."""

from __future__ import annotations

import os
import secrets
import shutil
import time
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

from dd_lightning.errors import SettingError
from dd_lightning.experiment.run_files import remove_empty_folders, written_files
from dd_lightning.lab.report.stored_settings import (
    class_name,
    labelled,
    name_of,
    titles,
    typed_value,
)
from dd_lightning.records.points import SWEPT as SWEPT_KEY
from dd_lightning.records.tape import TAPE
from dd_lightning.settings.masking import mask
from dd_lightning.settings.nested import merged
from dd_lightning.settings.yaml_files import write_stored
from dd_lightning.stored.job_mark import other_release
from dd_lightning.syncer.folder import CONFIG
from dd_lightning.syncer.opening import open_run

SWEPT = "DD_SWEPT"  # for the workers that play the jobs: the settings that have several values
CURVE_POINTS = 10  # evaluate.points of a simulated job that names none


def as_job(values: Mapping[str, Any], overrides: Iterable[str]) -> dict[str, Any]:
    """Add what a job of a sweep gets by default: a name, and points for its loss curve."""
    swept = [*os.environ.get(SWEPT, "").split(), "seed"]
    given = {name_of(word): word.partition("=")[2] for word in overrides if name_of(word) in swept}
    typed = dict(zip(titles(given), map(typed_value, mask(given).values()), strict=True))
    name = " ".join(map(labelled, typed, typed.values()))
    found = dict(values)
    for logger, own in (values["logger"] or {}).items():
        key = "run_name" if "run_name" in (own or {}) else "name"
        if name and (logger in ("aim", "wandb") or key == "run_name") and not (own or {}).get(key):
            found = merged(found, {"logger": {logger: {key: name}}})
        if typed and logger in ("aim", "wandb") and "_target_" not in (own or {}):
            # In Aim's queries, a dot would begin a further level.
            hparams = {title.replace(".", "_"): class_name(typed[title]) for title in typed}
            found = merged(found, {"logger": {logger: {SWEPT_KEY: hparams}}})
    if values["mode"] == "simulate" and values["evaluate"].get("points", 0) is None:
        found = merged(found, {"evaluate": {"points": CURVE_POINTS}})
    return found


def store_plan(folder: Path, plan: Mapping[str, Any] | None) -> None:
    """Give a finished job the `study.*` of the present command, for the next report."""
    stored = open_run(folder).settings
    if plan and stored.get("study") != plan:
        write_stored(folder / CONFIG, stored | {"study": plan})


def job_mirror(mirror: str, folder: Path, before: str | None) -> str:
    """A job's own folder in the sweep's mirror. A job that begins anew is another run.

    Args:
        before: the mirror of the run that the job goes on with.
    """
    mirror = mirror.rstrip("/")
    if before is not None and f"{before}/".startswith(f"{mirror}/"):
        return before
    return f"{mirror}/{folder.name}-{time.strftime('%Y%m%d-%H%M%S')}-{secrets.token_hex(4)}"


LEFTOVERS_S = 20.0  # above timeouts.shutdown, within which a process that was told to ends
POLL_S = 0.1
COMMANDS = {  # a word of the command line of each process that writes to a run's folder
    "syncer",
    "dd_lightning.experiment.training.learner",
    "dd_lightning.experiment.training.evaluator",
    "dd_lightning.lab.network.proxy",
}


def empty_folder(folder: Path) -> None:
    """Remove what an earlier start of a job has written, and leave all other files alone.

    What another release left is moved to a folder with its number instead, and stays there.
    Processes that a killed launcher left behind still write for a moment, and are waited for.

    Raises:
        ValueError: some are still running after `LEFTOVERS_S`.
    """
    deadline = time.monotonic() + LEFTOVERS_S
    while written_files(folder) and (pids := leftovers(folder)):
        if time.monotonic() > deadline:
            raise SettingError(
                f"{folder} holds a run whose processes {', '.join(map(str, pids))} are still "
                "running; allowed: a folder that nobody writes to. End them first."
            )
        time.sleep(POLL_S)
    earlier = other_release(folder)
    # The tape goes last, so that a removal which is cut short is still known as an earlier start.
    left = sorted(written_files(folder), key=lambda path: path == folder / TAPE)
    if earlier and not (folder / earlier).exists():
        moving = folder / f".{earlier}"  # a move that is cut short is finished the next time
        moving.mkdir(exist_ok=True)
        for path in left:
            name = str(path.relative_to(folder))
            prefix = "unfinished-" if name.startswith(TAPE) else ""  # no run of the sweep
            (moving / (prefix + name)).parent.mkdir(parents=True, exist_ok=True)
            path.rename(moving / (prefix + name))
        moving.rename(folder / earlier)
        if left:
            print(f"what {earlier} left of this job is kept in {folder / earlier}", flush=True)
    else:
        for path in left:
            if path.is_dir() and not path.is_symlink():
                shutil.rmtree(path)
            else:
                path.unlink()
    remove_empty_folders(folder, left)


def leftovers(folder: Path) -> list[int]:
    """Process ids of syncer, proxy, learners and evaluator of the run in `folder`.

    They are found in /proc; where there is none, none are known.
    """
    found = []
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        try:
            words = path.read_bytes().decode(errors="replace").split("\0")
        except OSError:  # it has ended meanwhile, or is another user's
            continue
        is_inside = any(word == str(folder) or word.startswith(f"{folder}/") for word in words)
        if is_inside and COMMANDS & {*words}:
            found.append(int(path.parent.name))
    return found
