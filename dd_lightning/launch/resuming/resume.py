"""`launcher.resume`: opens the run in a folder, and gives it the command line's changes.

The folder is first brought up to its mirror (`takeover.py`). The run then goes on by its own
`config.yaml`, with the changes that a resume may make (`extension.py`, `resumed_changes.py`).
Every change is checked before any is stored.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from dd_lightning.errors import SettingError
from dd_lightning.experiment.run_files import claim_folder
from dd_lightning.experiment.running.configs import make_folders
from dd_lightning.experiment.settings.launcher import LAST
from dd_lightning.experiment.settings.tree import Settings, check_settings
from dd_lightning.lab.report.measures import check_study
from dd_lightning.launch.resuming.extension import (
    changes_in,
    is_extended,
    refuse_misleading,
    refuse_unknown,
    store_changes,
    with_changes,
    without_effect,
)
from dd_lightning.launch.resuming.resumed_changes import (
    check_changed_task,
    completed,
    differences,
    record,
    with_kept_ranks,
)
from dd_lightning.launch.resuming.resumed_phases import overruled, with_phase
from dd_lightning.launch.resuming.takeover import follow_mirror
from dd_lightning.records.tape import TAPE
from dd_lightning.settings.masking import mask_output
from dd_lightning.syncer.folder import RunLock, complete_cuts, cut_file
from dd_lightning.syncer.history import UNDONE, CheckpointInfo, describe
from dd_lightning.syncer.opening import open_run
from dd_lightning.syncer.parts import newest_whole

SETTING = "launcher.resume"
CHECKPOINTS = "checkpoints"


def resume_run(folder: Path, given: Mapping[str, Any], overrides: Sequence[str]) -> Settings:
    """Return the settings with which the run goes on, once its files have them.

    Args:
        given: the configuration that Hydra has composed of the `overrides`.

    Raises:
        SettingError: there is no run to go on with, or it does not take a change.
        OutageError: its syncer is running, or its mirror is needed and does not answer.
    """
    changes = changes_in(overrides, given)
    _catch_up(folder, given["launcher"], changes)
    run = open_run(folder)
    mask_output(run.settings)
    given_changes = changes
    saved = _goes_on_from(run.checkpoints, given["launcher"]["resume"])
    if run.is_launched and run.settings:
        changes = with_phase(folder, saved, run.settings, completed(run.settings, changes))
        changes = with_kept_ranks(folder, run.settings, changes)
    values = read_run(folder, given["launcher"]["resume"], changes)
    mask_output(values)
    refuse_unknown(overrides, given, values)
    refuse_misleading(overrides, given, values)
    ignored = without_effect(overrides, given, values)
    for sentence in (*ignored, *overruled(saved.step, values, given_changes)):
        print(f"warning: {sentence}", file=sys.stderr, flush=True)
    settings = check_settings(values)
    check_study(settings.values)
    make_folders(folder, settings.experiment.syncers)
    changed = differences(run.settings, settings, given_changes | changes)
    check_changed_task(settings, changed)
    RunLock(folder / "syncer", claim=False).release()  # a live run keeps its settings
    store_changes(settings, folder, changes)
    for line in record(folder, saved.step, settings, changed):
        print(line, flush=True)
    return settings


def _goes_on_from(folder: Path, resume: str) -> CheckpointInfo:
    """Return the checkpoint that the syncer will load from its `folder`."""
    file = folder / cut_file(resume) if resume in complete_cuts(folder) else newest_whole(folder)
    return describe(file) if file else CheckpointInfo("", 0)


def _catch_up(folder: Path, launcher: Mapping[str, Any], changes: Mapping[str, Any]) -> None:
    """Bring the folder up to the mirror that is given, or else to the run's own."""
    run = open_run(folder)
    url = launcher.get("mirror")
    if run.is_launched:
        url = changes.get("launcher.mirror", run.settings.get("launcher", {}).get("mirror"))
    elif url is not None:
        claim_folder(folder)
    if url is not None and not (run.is_launched and run.settings.get("mode") == "simulate"):
        follow_mirror(folder, str(url), launcher.get("recovery_key"), print)


def read_run(folder: Path, resume: str, changes: Mapping[str, Any] | None = None) -> dict[str, Any]:
    """Return the configuration with which the run in `folder` would go on. Nothing is written.

    Args:
        resume: "last": from the newest checkpoints; else the id of a cut: all as it was there.
        changes: of the command line, as of `changes_in`.

    Raises:
        SettingError: no run there, one that has finished, or one without that cut.
    """
    where = f"{SETTING} is {resume!r} and hydra.run.dir {str(folder)!r}"
    run = open_run(folder)
    if not (run.is_launched and run.settings):
        raise SettingError(
            f"{where}, which holds no run; allowed: the folder of a run (the one with {TAPE} in "
            f"it). Leave {SETTING} out to start a new one. If the folder is lost, add the run's "
            "launcher.mirror=URL and launcher.recovery_key=FILE."
        )
    stored = run.settings
    values = with_changes(stored, changes or {}, may_shorten=(run.checkpoints / UNDONE).is_dir())
    if run.status == "finished" and not is_extended(stored, changes or {}):
        raise SettingError(
            f"{where}, whose run has finished: there is nothing to go on with. To extend it, add "
            "a larger trainer.max_steps or budget.tokens, whichever has ended it."
        )
    if resume not in (allowed := [LAST, *complete_cuts(run.checkpoints)]):
        raise SettingError(
            f"{where}, which has no such distributed checkpoint; allowed: "
            f"{' | '.join(allowed)}. `dd-lightning checkpoint` makes one."
        )
    values["launcher"] = {**values["launcher"], "resume": resume}
    return values


def put_aside(folder: Path, cut: str) -> None:
    """Rename the learners' checkpoints from after a cut, so that none is taken for the newest."""
    for checkpoints in sorted((folder / "learners").glob(f"*/{CHECKPOINTS}")):
        number = sum(1 for _ in checkpoints.parent.glob(f"{CHECKPOINTS}.before-{cut}*"))
        suffix = f".{number}" if number else ""
        checkpoints.rename(checkpoints.with_name(f"{CHECKPOINTS}.before-{cut}{suffix}"))
