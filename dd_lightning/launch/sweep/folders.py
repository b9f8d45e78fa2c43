"""Decides which folder of a sweep belongs to a job. `job.json` in a folder says whose it is.

A job that has never trained leaves its folder to its mended successor. If the user's code was
edited after a job has finished, the job runs again in another folder. Another release has other
defaults, so its jobs are known by their overrides.
"""

from __future__ import annotations

import hashlib
import itertools
import json
import sys
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from omegaconf import DictConfig, OmegaConf
from omegaconf.errors import OmegaConfBaseException

from dd_lightning.checksums import sealed
from dd_lightning.errors import SettingError
from dd_lightning.experiment.run_files import (
    JOB,
    check_unused,
    written_files,
)
from dd_lightning.experiment.settings.composing import values_of
from dd_lightning.experiment.settings.site_settings import with_sites
from dd_lightning.experiment.settings.tree import check_settings
from dd_lightning.files import naming_errors, taking_turns, write_atomically
from dd_lightning.host.locks import lock, try_lock
from dd_lightning.lab.report.code_versions import edited_since
from dd_lightning.lab.report.stored_settings import (
    changes_job,
    name_of,
)
from dd_lightning.launch.resuming.own_code import own_code
from dd_lightning.launch.sweep.jobs import as_job
from dd_lightning.records.summary import read_summary, total_of
from dd_lightning.records.tape import SUMMARY, TAPE
from dd_lightning.settings.masking import mask
from dd_lightning.settings.nested import flatten
from dd_lightning.stored.job_mark import adoption_file, other_release, read_job
from dd_lightning.stored.settings import FORMAT
from dd_lightning.syncer.opening import open_run
from dd_lightning.version import __version__

RESOLVER = "job_folder"  # conf/config.yaml asks it for hydra.sweep.subdir


def fingerprint(values: Mapping[str, Any]) -> str:
    """SHA-256 of a resolved configuration, without what only says how to go about it."""

    def ordered(value: Any) -> Any:
        if isinstance(value, Mapping):
            pairs = ((str(key), ordered(item)) for key, item in value.items())
            return sorted(pairs, key=lambda pair: pair[0])
        return [ordered(item) for item in value] if isinstance(value, list | tuple) else value

    counted = {name: value for name, value in flatten(values).items() if changes_job(name)}
    counted["logger"] = sorted(values.get("logger") or ())  # also those without settings
    return hashlib.sha256(repr(ordered(counted)).encode()).hexdigest()


def job_folder(number: int, *, _root_: DictConfig) -> str:
    """Name of the job's folder in `hydra.sweep.dir`; it is made and marked.

    A resolver of OmegaConf, because Hydra writes into the folder before our code runs.
    """
    config = OmegaConf.masked_copy(_root_, [str(key) for key in _root_ if key != "hydra"])
    overrides = list(_root_.hydra.overrides.task)
    try:
        values: Any = with_sites(values_of(config), overrides)
    except (OmegaConfBaseException, SettingError):  # the job will say so, in a folder of its own
        values = OmegaConf.to_container(config, resolve=False)
    sweep = Path(str(_root_.hydra.sweep.dir))
    return find_or_take(sweep, number, fingerprint(values), overrides, own_code(values))


OmegaConf.register_new_resolver(RESOLVER, job_folder, replace=True)


def find_or_take(
    sweep: Path,
    number: int,
    sha256: str,
    overrides: Collection[str],
    code: Mapping[str, str] | None = None,
) -> str:
    """The name of the folder with the job's mark, else of the first free one from `number` on.

    Safe where jobs start at the same time. A folder that has finished with other `code` is left
    as it is.
    """
    marks = sorted(sweep.glob(f"*/{JOB}"))
    marks = [mark for mark in marks if not _outdated_modules(mark.parent, code or {})]
    own = [mark.parent for mark in marks if _owner(mark) == sha256]
    own = own or [mark.parent for mark in marks if _can_adopt(mark, overrides)]
    if not own:  # The same command may have been refused before its files were mended.
        begun = (mark for mark in marks if mark.with_name(".hydra").is_dir())
        mended = (mark.parent for mark in begun if _has_overrides(mark, overrides))
        taken = (folder for folder in mended if take_untrained(folder, sha256, overrides))
        own = list(itertools.islice(taken, 1))
    if own:  # several where two that are the same began at once
        return max(own, key=lambda folder: open_run(folder).status == "finished").name
    for candidate in itertools.count(number):
        folder = sweep / str(candidate)
        is_used = (folder / TAPE).exists() if (folder / JOB).exists() else written_files(folder)
        if not is_used and take(folder, sha256, overrides):
            return folder.name
    raise AssertionError("numbers do not end")


def _outdated_modules(folder: Path, code: Mapping[str, str]) -> list[str]:
    """Return the modules that were edited since a finished run. An unfinished run has none."""
    edited = edited_since(folder, code)
    return edited if edited and open_run(folder).status == "finished" else []


def _tell_of_edits(folder: Path, values: Mapping[str, Any]) -> None:
    """Say so if this job has already finished with an earlier version of the user's code."""
    code = own_code(values)
    if edited := _outdated_modules(folder, code):  # hydra.sweep.subdir has chosen this folder
        print(
            f"warning: {folder} is from before an edit of {', '.join(edited)}. To run the new "
            "code, give another hydra.sweep.dir, or leave hydra.sweep.subdir at its default.",
            file=sys.stderr,
        )
    if open_run(folder).status == "finished":
        return
    sha256 = fingerprint(values)
    for mark in sorted(folder.parent.glob(f"*/{JOB}")):
        if _owner(mark) == sha256 and (edited := _outdated_modules(mark.parent, code)):
            print(f"runs again: {mark.parent} is from before an edit of {', '.join(edited)}")
            return


def take(folder: Path, sha256: str, overrides: Collection[str]) -> bool:
    """Mark a folder as this job's; False: it is another's."""
    mark = folder / JOB
    if not mark.exists():
        with naming_errors(folder):
            folder.mkdir(parents=True, exist_ok=True)
        with taking_turns(mark):
            if not mark.exists():
                check_unused(folder)
                _write_mark(mark, sha256, overrides)
    return _owner(mark) == sha256 or _can_adopt(mark, overrides)


def take_untrained(folder: Path, sha256: str, overrides: Collection[str]) -> bool:
    """Take the folder of another job that has not trained, and that nobody plays or has queued."""
    with open(folder / JOB, "r+") as mark:
        if not try_lock(mark) or other_release(folder) or not _is_untrained(folder):
            return False
        _write_mark(folder / JOB, sha256, overrides)
    return True


def _is_untrained(folder: Path) -> bool:
    if (folder / SUMMARY).is_file():
        summary = read_summary(folder)
        return summary["status"] == "failed" and not total_of(summary, "steps")
    if (folder / TAPE).exists():
        return False
    launcher = open_run(folder).settings.get("launcher", {})
    return bool(launcher.get("name", "local") == "local")  # A cluster may still start it.


def _write_mark(file: Path, sha256: str, overrides: Collection[str]) -> None:
    job: dict[str, Any] = {"sha256": sha256, "overrides": list(overrides), "version": __version__}
    job["format"] = FORMAT
    write_atomically(file, sealed(json.dumps(job, indent=1).encode()), private=mask(job) != job)


def _owner(mark: Path) -> str:
    adopted = adoption_file(mark.parent)
    return adopted.read_text() if adopted.exists() else str(read_job(mark)["sha256"])


def _can_adopt(mark: Path, overrides: Collection[str]) -> bool:
    """Whether another release made the mark for these overrides, and no job of today has it."""
    if not other_release(mark.parent) or adoption_file(mark.parent).exists():
        return False
    return _has_overrides(mark, overrides)


def _has_overrides(mark: Path, overrides: Collection[str]) -> bool:
    def of_run(words: Iterable[str]) -> list[str]:
        return sorted(word.lstrip("+") for word in words if changes_job(name_of(word)))

    return of_run(read_job(mark)["overrides"]) == of_run(overrides)


def _adopt(folder: Path, values: Mapping[str, Any], overrides: Iterable[str]) -> None:
    """Give another release's folder to today's job; warns that a finished one may differ."""
    write_atomically(adoption_file(folder), fingerprint(values))
    if open_run(folder).status == "finished":
        stored = open_run(folder).settings
        values = as_job(values, overrides)
        found = _differences(mask(stored), mask(values))
        real = {name for name, _, _ in _differences(mask(stored), mask(_as_stored(values)))}
        said = [f"{name}={old} (now {new})" for name, old, new in found if name in real]
        changed = ", ".join(said) or "the same settings"
        print(
            f"warning: {folder} is kept as {other_release(folder)} ran it, with {changed}. Jobs "
            "that run now may not be comparable with it; another hydra.sweep.dir runs all anew.",
            file=sys.stderr,
            flush=True,
        )


def _as_stored(values: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the configuration as a run would store it, with what each `auto` comes to."""
    try:
        return check_settings(values).values
    except ValueError:  # a finished job is kept even if it could not be started today
        return values


def _differences(then: Mapping[str, Any], now: Mapping[str, Any]) -> Iterator[tuple[str, Any, Any]]:
    """Yield the name, old value and new value of each stored setting that has changed."""
    new = flatten(now)
    for name, old in flatten(then).items():
        if new.get(name, old) != old and changes_job(name):
            yield name, old, new[name]


@contextmanager
def own_folder(
    folder: Path, values: Mapping[str, Any], overrides: Collection[str]
) -> Iterator[None]:
    """Begins once nobody else plays the job of this configuration in `folder`.

    Two jobs of a sweep may be the same (a sampler may ask twice): the second waits for the first,
    and then finds it finished.

    Raises:
        ValueError: the folder is another configuration's.
    """
    sha256 = fingerprint(values)
    refusal = SettingError(
        f"hydra.sweep.subdir gives the folder {str(folder)!r}, which holds a job of another "
        f"configuration; allowed: ${{{RESOLVER}:${{hydra.job.num}}}} (the default), or a name "
        "that no other job of the sweep has. To give that job up, delete its folder."
    )
    if not take(folder, sha256, overrides) and not take_untrained(folder, sha256, overrides):
        raise refusal
    with open(folder / JOB, "r+") as mark:  # NFS locks exclusively only what is open for writing
        if not try_lock(mark):
            print(f"waiting: another process plays {folder}", flush=True)
            lock(mark)
        if not take(folder, sha256, overrides):  # Another job has taken it before our lock.
            raise refusal
        if _can_adopt(folder / JOB, overrides):
            _adopt(folder, values, overrides)
        _tell_of_edits(folder, values)
        yield
