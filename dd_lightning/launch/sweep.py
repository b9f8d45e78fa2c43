"""Run folders that are used again: the jobs of a sweep (`-m`), and `launcher.resume`.

A job of a sweep is its resolved configuration, not its number: `job.json` in a folder of the sweep
says whose it is. So the same command with the same `hydra.sweep.dir`, also with values added, skips
what has finished. A job that failed or was cut short is played anew, without its earlier files;
with `launcher.resume=last` it continues from its checkpoints instead. A job that has never trained
leaves its folder to its mended successor. If the user's code was edited
after a job has finished, the job runs again in another folder.

Another release has other defaults, so its jobs are known by their overrides, and nothing of them is
deleted.
"""

from __future__ import annotations

import copy
import ctypes
import hashlib
import itertools
import json
import os
import re
import secrets
import shlex
import shutil
import signal
import sys
import time
import zlib
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from hydra.core.hydra_config import HydraConfig
from hydra.experimental.callback import Callback
from omegaconf import DictConfig, OmegaConf, read_write
from omegaconf.errors import OmegaConfBaseException

from dd_lightning.checksums import sealed
from dd_lightning.errors import ExitCode, SettingError
from dd_lightning.experiment.run_files import (
    CONFIG,
    CUTS,
    JOB,
    check_unused,
    remove_empty_folders,
    written_files,
)
from dd_lightning.experiment.running.view import dashboard_lines
from dd_lightning.experiment.settings.launcher import LAST
from dd_lightning.experiment.settings.site_ranks import values_of
from dd_lightning.experiment.settings.site_settings import with_sites
from dd_lightning.experiment.settings.study import StudyPlan
from dd_lightning.experiment.settings.tree import check_settings
from dd_lightning.files import naming_errors, taking_turns, write_atomically
from dd_lightning.host.locks import lock, try_lock
from dd_lightning.lab.report.code_versions import edited_since
from dd_lightning.lab.report.measures import as_list, more_is_better, read_job, with_task_directions
from dd_lightning.lab.report.stored_settings import (
    changes_job,
    class_name,
    labelled,
    name_of,
    swept_names,
    titles,
    typed_value,
)
from dd_lightning.launch.resuming.extension import is_extended, with_changes
from dd_lightning.launch.resuming.own_code import own_code
from dd_lightning.records.points import SWEPT as SWEPT_KEY
from dd_lightning.records.summary import read_summary, total_of
from dd_lightning.records.tape import SUMMARY, TAPE, runs_in
from dd_lightning.settings.masking import mask
from dd_lightning.settings.nested import flatten, merged
from dd_lightning.settings.overrides import setting_as_typed
from dd_lightning.settings.reading import read_struct
from dd_lightning.settings.yaml_files import read_stored, write_stored
from dd_lightning.supervision.forks import PR_SET_PDEATHSIG
from dd_lightning.syncer.history import UNDONE
from dd_lightning.version import __version__


def read_status(folder: Path) -> str | None:
    """How the run in `folder` ended; None where it did not, or there is none."""
    return read_summary(folder)["status"] if (folder / SUMMARY).is_file() else None


# -------------------------------------------------------------------------------------------------
# `launcher.resume`: continue the run of an existing folder, by its own `config.yaml`.


SETTING = "launcher.resume"
CHECKPOINTS = "checkpoints"


def holds_run(folder: Path) -> bool:
    """Return whether a launch has begun a run in the folder."""
    return (folder / CONFIG).is_file() and (folder / TAPE).is_file()


def read_run(folder: Path, resume: str, changes: Mapping[str, Any] | None = None) -> dict[str, Any]:
    """The resolved configuration of the run in `folder`, to continue it.

    Args:
        resume: "last": from the newest checkpoints; else the id of a cut: all as it was there.
        changes: of the command line, as of `changes_in`.

    Raises:
        ValueError: no run there, one that has finished, or one without that cut.
    """
    where = f"{SETTING} is {resume!r} and hydra.run.dir {str(folder)!r}"
    if not holds_run(folder):
        raise SettingError(
            f"{where}, which holds no run; allowed: the folder of a run (the one with {TAPE} in "
            f"it). Leave {SETTING} out to start a new one. If the folder is lost, add the run's "
            "launcher.mirror=URL and launcher.recovery_key=FILE."
        )
    stored: dict[str, Any] = read_stored(folder / CONFIG)
    values = with_changes(stored, changes or {}, may_shorten=(folder / "syncer" / UNDONE).is_dir())
    if read_status(folder) == "finished" and not is_extended(stored, changes or {}):
        raise SettingError(
            f"{where}, whose run has finished: there is nothing to go on with. To extend it, add "
            "a larger trainer.max_steps or budget.tokens, whichever has ended it."
        )
    if resume != LAST and not (folder / "syncer" / CUTS / f"{resume}.json").is_file():
        found = sorted(path.stem for path in (folder / "syncer" / CUTS).glob("*.json"))
        raise SettingError(
            f"{where}, which has no such distributed checkpoint; allowed: "
            f"{' | '.join([LAST, *found])}. `dd-lightning checkpoint` makes one."
        )
    values["launcher"] = {**values["launcher"], "resume": resume}
    return values


def put_aside(folder: Path, cut: str) -> None:
    """Rename the learners' checkpoints from after a cut, so that none is taken for the newest."""
    for checkpoints in sorted((folder / "learners").glob(f"*/{CHECKPOINTS}")):
        number = sum(1 for _ in checkpoints.parent.glob(f"{CHECKPOINTS}.before-{cut}*"))
        suffix = f".{number}" if number else ""
        checkpoints.rename(checkpoints.with_name(f"{CHECKPOINTS}.before-{cut}{suffix}"))


# -------------------------------------------------------------------------------------------------
# Which folder of a sweep belongs to a job.


RESOLVER = "job_folder"  # conf/config.yaml asks it for hydra.sweep.subdir
ADOPTED = f"job-{__version__}.sha256"  # beside an earlier version's mark: today's fingerprint
ADOPTED_BY_0_2 = "job.sha256"


def fingerprint(values: Mapping[str, Any]) -> str:
    """SHA-256 of a resolved configuration, without what only says how to go about it."""

    def ordered(value: Any) -> Any:
        if isinstance(value, Mapping):
            pairs = ((str(key), ordered(one)) for key, one in value.items())
            return sorted(pairs, key=lambda pair: pair[0])
        return [ordered(one) for one in value] if isinstance(value, list | tuple) else value

    counted = {name: one for name, one in flatten(values).items() if changes_job(name)}
    counted["logger"] = sorted(values.get("logger") or ())  # also those without settings
    return hashlib.sha256(repr(ordered(counted)).encode()).hexdigest()


def job_folder(number: int, *, _root_: DictConfig) -> str:
    """Name of the job's folder in `hydra.sweep.dir`; it is made and marked.

    A resolver of OmegaConf, because Hydra writes into the folder before our code runs.
    """
    config = OmegaConf.masked_copy(_root_, [key for key in _root_ if key != "hydra"])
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
        own = list(
            itertools.islice(
                (folder for folder in mended if take_untrained(folder, sha256, overrides)), 1
            )
        )
    if own:  # several where two that are the same began at once
        return max(own, key=lambda folder: read_status(folder) == "finished").name
    for candidate in itertools.count(number):
        folder = sweep / str(candidate)
        is_used = (folder / TAPE).exists() if (folder / JOB).exists() else written_files(folder)
        if not is_used and take(folder, sha256, overrides):
            return folder.name
    raise AssertionError("numbers do not end")


def _outdated_modules(folder: Path, code: Mapping[str, str]) -> list[str]:
    """Return the modules that were edited since a finished run. An unfinished run has none."""
    edited = edited_since(folder, code)
    return edited if edited and read_status(folder) == "finished" else []


def _tell_of_edits(folder: Path, values: Mapping[str, Any]) -> None:
    """Say so if this job has already finished with an earlier version of the user's code."""
    code = own_code(values)
    if edited := _outdated_modules(folder, code):  # hydra.sweep.subdir has chosen this folder
        print(
            f"warning: {folder} is from before an edit of {', '.join(edited)}. To run the new "
            "code, give another hydra.sweep.dir, or leave hydra.sweep.subdir at its default.",
            file=sys.stderr,
        )
    if read_status(folder) == "finished":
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
        if not try_lock(mark) or _earlier(folder / JOB) or not _is_untrained(folder):
            return False
        _write_mark(folder / JOB, sha256, overrides)
    return True


def _is_untrained(folder: Path) -> bool:
    if (folder / SUMMARY).is_file():
        summary = read_summary(folder)
        return summary["status"] == "failed" and not total_of(summary, "steps")
    if (folder / TAPE).exists():
        return False
    launcher = read_stored(folder / CONFIG)["launcher"] if (folder / CONFIG).is_file() else {}
    return bool(launcher.get("name", "local") == "local")  # A cluster may still start it.


def _write_mark(file: Path, sha256: str, overrides: Collection[str]) -> None:
    job = {"sha256": sha256, "overrides": list(overrides), "version": __version__}
    write_atomically(file, sealed(json.dumps(job, indent=1).encode()), private=mask(job) != job)


def _owner(mark: Path) -> str:
    adopted = mark.with_name(ADOPTED)
    return adopted.read_text() if adopted.exists() else str(read_job(mark)["sha256"])


def _versions(mark: Path) -> list[str]:
    """The other releases that had this job before, oldest first."""
    if not mark.exists():
        return []
    found = {file.stem.removeprefix("job-") for file in mark.parent.glob("job-*.sha256")}
    found |= {read_job(mark).get("version", "0.1.0")}
    found |= {"0.2.0"} if mark.with_name(ADOPTED_BY_0_2).exists() else set()
    return sorted(found - {__version__}, key=lambda one: [*map(int, re.findall(r"\d+", one))])


def _earlier(mark: Path) -> str:
    """The other release that had this job last; "" if there was none."""
    return ["", *_versions(mark)][-1]


def _can_adopt(mark: Path, overrides: Collection[str]) -> bool:
    """Whether another version made the mark for these overrides, and no job of today has it."""
    if not _earlier(mark) or mark.with_name(ADOPTED).exists():
        return False
    return _has_overrides(mark, overrides)


def _has_overrides(mark: Path, overrides: Collection[str]) -> bool:
    def of_run(words: Iterable[str]) -> list[str]:
        return sorted(word.lstrip("+") for word in words if changes_job(name_of(word)))

    return of_run(read_job(mark)["overrides"]) == of_run(overrides)


def _adopt(folder: Path, values: Mapping[str, Any], overrides: Iterable[str]) -> None:
    """Give an earlier version's folder to today's job; warns that a finished one may differ."""
    write_atomically(folder / ADOPTED, fingerprint(values))
    if read_status(folder) == "finished":
        stored, values = read_stored(folder / CONFIG), as_job(values, overrides)
        found = _differences(mask(stored), mask(values))
        real = {name for name, _, _ in _differences(mask(stored), mask(_as_stored(values)))}
        said = [f"{name}={old} (now {new})" for name, old, new in found if name in real]
        changed = ", ".join(said) or "the same settings"
        print(
            f"warning: {folder} is kept as {_earlier(folder / JOB)} ran it, with {changed}. Jobs "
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


# -------------------------------------------------------------------------------------------------
# A job in its folder.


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
    stored = read_stored(folder / CONFIG)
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

    What an earlier version left is moved to a folder with its number instead, and stays there.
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
    earlier = _earlier(folder / JOB)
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


# -------------------------------------------------------------------------------------------------
# The sweep as a whole: parallel jobs end with it, and the user is told how to continue it.


PID = "DD_SWEEP_PID"  # of the sweep's process, for the workers that play its jobs
SWEPT = "DD_SWEPT"  # for them too: the names of the settings that have several values


@contextmanager
def ends_with_sweep() -> Iterator[None]:
    """In a worker of joblib: if the sweep is killed, the run and then the worker end too.

    The kernel sends SIGTERM, which interrupts a run (Linux). A sweep that was gone before is known
    by its process id.
    """
    sweep = int(os.environ.get(PID, os.getppid()))
    if sweep == os.getpid():  # n_jobs=1: joblib plays its jobs in the sweep's own process
        yield
        return
    if sys.platform.startswith("linux"):
        ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGTERM)
    try:
        if os.getppid() == sweep:
            yield
    finally:
        if os.getppid() != sweep:
            os._exit(ExitCode.INTERRUPTED)  # nobody reads results any more


def _prepare_search(config: DictConfig, sweep: Path) -> None:
    """Let the same command propose the same trials again, and warn of a search for the worst."""
    sweeper: Any = OmegaConf.to_container(config.hydra.sweeper, enum_to_str=True)
    # With a storage of its own, Optuna remembers the trials, and a seed would only repeat them.
    if (sweeper.get("sampler") or {}).get("seed", 0) is None and not sweeper.get("storage"):
        with read_write(config.hydra.sweeper.sampler) as sampler:
            sampler.seed = zlib.crc32(os.fsencode(sweep.resolve().name))
    if not sweeper.get("direction"):  # A grid has none.
        return
    study: Any = OmegaConf.to_container(config.get("study") or DictConfig({}), resolve=True)
    task: Any = OmegaConf.to_container(config.get("task") or DictConfig({}))
    plan = with_task_directions(read_struct(StudyPlan, study, "study."), task)
    for name, way in zip(
        as_list(config.objective), as_list(sweeper.get("direction")), strict=False
    ):
        is_higher_better = more_is_better(str(name), plan)
        if way == "minimize" and is_higher_better:
            advice = f"lowest {name}. For the highest, add hydra.sweeper.direction=maximize."
        elif way == "maximize" and is_higher_better is False:
            advice = f"highest {name}. For the lowest, add hydra.sweeper.direction=minimize."
        else:
            continue
        print(f"warning: the search looks for the {advice}", file=sys.stderr)


class SaysHowToGoOn(Callback):
    """Says how to continue a sweep, and at its end how to look at it (see conf/config.yaml)."""

    def on_multirun_start(self, config: DictConfig, **_: Any) -> None:
        """Called by Hydra."""
        if OmegaConf.is_interpolation(config.hydra.sweep, "dir"):  # It may use `${hydra:...}`.
            HydraConfig.instance().set_config(copy.deepcopy(config))
        os.environ[PID] = str(os.getpid())
        os.environ[SWEPT] = " ".join(swept_names(config.hydra))
        sweep = str(config.hydra.sweep.dir)
        _prepare_search(config, Path(sweep))
        typed = setting_as_typed("hydra.sweep.dir", sweep)
        print(
            f"sweep in {sweep}: the same command with {typed} goes on with it and "
            "skips the jobs that have finished",
            flush=True,
        )

    def on_multirun_end(self, config: DictConfig, **_: Any) -> None:
        """Called by Hydra when all jobs have ended well. Prints the table if it has stored rows."""
        if OmegaConf.select(config, "study.stored"):
            from dd_lightning.lab.report.study_report import report_study  # imports pandas

            folder = Path(config.hydra.sweep.dir)
            study = report_study(folder, runs_in(folder))
            print("", *study.json["notes"], study.table, sep="\n")
        report = shlex.join(["dd-lightning", "report", str(config.hydra.sweep.dir)])
        curves = dashboard_lines(config.logger or {}, Path(config.hydra.sweep.dir))
        print(f"the table and figures: {report}", *curves, sep="\n", flush=True)
