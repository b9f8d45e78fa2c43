"""`dd-lightning launch`: one experiment, or a sweep of them (-m).

A Hydra job checks its settings, plays one run in Hydra's job folder and returns its objective, so
every sweeper works. Exit codes: 0; 1: the run failed; 2: a wrong setting (one line, and a traceback
only with HYDRA_FULL_ERROR=1); 130: interrupted.
"""

from __future__ import annotations

import logging
import sys
import warnings
from contextlib import nullcontext
from contextvars import ContextVar
from pathlib import Path
from typing import Any

import hydra
from hydra.core.hydra_config import HydraConfig
from hydra.types import RunMode
from omegaconf import DictConfig
from omegaconf.errors import OmegaConfBaseException

from dd_lightning.errors import (
    ExitCode,
    OutageError,
    SettingError,
    refused_by_disk,
    wants_traceback,
)
from dd_lightning.experiment.run_files import JOB, claim_folder
from dd_lightning.experiment.running.course import Outcome
from dd_lightning.experiment.running.view import SHOWS_DETAILS, View, open_view
from dd_lightning.experiment.settings.baseline import is_data_parallel
from dd_lightning.experiment.settings.command_line import (
    check_command_line,
    check_learners,
    check_run_folder,
    with_open_keys,
)
from dd_lightning.experiment.settings.composing import (
    WRONG_SETTINGS,
    PastHydra,
    errors_raised,
    launch_help,
    values_of,
)
from dd_lightning.experiment.settings.hydra_files import (
    lazy_help_allowed,
    mask_hydra_records,
    use_our_yaml_reader,
)
from dd_lightning.experiment.settings.launcher import ON_CLUSTERS
from dd_lightning.experiment.settings.loggers import name_aim_experiment
from dd_lightning.experiment.settings.refusals import check_flags, check_headers, one_line
from dd_lightning.experiment.settings.site_settings import with_sites
from dd_lightning.experiment.settings.task import TrainerArguments
from dd_lightning.experiment.settings.tree import Settings, check_settings
from dd_lightning.extras import missing_extra
from dd_lightning.lab.commands.shared_flags import as_settings
from dd_lightning.lab.report.aim_view import with_choices
from dd_lightning.lab.report.code_versions import record_code, with_commit
from dd_lightning.lab.report.measures import check_study, objective_of
from dd_lightning.launch.clusters.cluster import RUNNING, engine_of, submit_run, watch_run
from dd_lightning.launch.clusters.engine import NoAnswer
from dd_lightning.launch.jobs.devices import take_gpu_for_job
from dd_lightning.launch.jobs.starter import close_fork_server
from dd_lightning.launch.last_lines import last_line, next_lines, result_lines
from dd_lightning.launch.local import run_locally
from dd_lightning.launch.resuming.own_code import MOST_MODULES, own_code, partly_read
from dd_lightning.launch.resuming.resume import resume_run
from dd_lightning.launch.resuming.resumed_phases import for_new_run
from dd_lightning.launch.resuming.takeover import provide_key
from dd_lightning.launch.sweep.folders import own_folder
from dd_lightning.launch.sweep.jobs import as_job, empty_folder, job_mirror, store_plan
from dd_lightning.launch.sweep.whole import ends_with_sweep
from dd_lightning.records.loggers import archive_aim_run
from dd_lightning.records.tape import TAPE
from dd_lightning.settings.masking import mask_output
from dd_lightning.settings.nested import value_at
from dd_lightning.settings.overrides import setting_as_typed
from dd_lightning.supervision.processes import ChildFailed, leave_at_once
from dd_lightning.syncer.opening import open_run

DRAWS_SIMULATION = ContextVar("draws_simulation", default=True)  # its figures and its report
# The hub's client logs every request, and the others every step of building a model.
TALKATIVE = ("httpx", "httpx2", "open_clip", "timm")


class RunFailed(RuntimeError):
    """A process of the run failed, or the cluster did not answer."""


# -------------------------------------------------------------------------------------------------
# The command.


def main(argv: list[str] | None = None) -> None:
    """Run Hydra with these arguments (None: the process's own); SystemExit unless all went well."""
    if argv is not None:
        sys.argv = ["dd-lightning launch", *argv]
    if sys.argv[1:] in (["-h"], ["--help"]):  # beside `--config-dir`, Hydra lists that folder too
        print(launch_help())
        raise SystemExit(0)
    mask_output(sys.argv[1:])
    warnings.filterwarnings("ignore", ".*LeafSpec")  # torch says it of Lightning, in every job
    use_our_yaml_reader()
    SHOWS_DETAILS.set("--details" in sys.argv)
    sys.argv[1:] = with_open_keys(word for word in sys.argv[1:] if word != "--details")
    shows_all = wants_traceback()
    try:
        sys.argv[1:] = as_settings(sys.argv[1:])
        check_flags(sys.argv[1:])
        check_command_line(sys.argv[1:])
        with errors_raised(), lazy_help_allowed():
            _job()
    except KeyboardInterrupt:
        close_fork_server()
        leave_at_once(ExitCode.INTERRUPTED)  # the user is waiting
    except (PastHydra, RunFailed, NoAnswer, OutageError, *WRONG_SETTINGS) as error:
        told = error.__cause__ if isinstance(error, PastHydra) else error
        if shows_all:
            raise told from None
        print(one_line(told), file=sys.stderr, flush=True)
        raise SystemExit(
            ExitCode.WRONG_SETTING if isinstance(told, WRONG_SETTINGS) else ExitCode.FAILED
        ) from None
    finally:
        close_fork_server()


@hydra.main(version_base="1.3", config_path="pkg://dd_lightning.conf", config_name="config")
def _job(config: DictConfig) -> Any:
    try:
        return run_experiment(config)
    except (SettingError, OmegaConfBaseException, OutageError, RunFailed, NoAnswer) as error:
        if HydraConfig.get().mode != RunMode.RUN:
            raise  # to the sweeper; here Hydra's line says which job it was
        raise PastHydra from error
    except Exception as error:
        if HydraConfig.get().mode == RunMode.RUN and (refused := refused_by_disk(error)):
            raise PastHydra from refused
        if (said := missing_extra(error)) is None:
            raise
        if HydraConfig.get().mode != RunMode.RUN:
            raise SettingError(said) from error
        raise PastHydra from SettingError(said)


# -------------------------------------------------------------------------------------------------
# One job.


def run_experiment(config: DictConfig) -> Any:
    """Check the settings, run, and return the objective (default: the final validation loss).

    A job of a sweep that has finished already is not run again: its objective is returned.

    Raises:
        ValueError: a wrong setting; nothing was started.
        RunFailed: a process of the run failed.
        KeyboardInterrupt: the run was interrupted, and has ended in order.
    """
    mask_hydra_records()
    quiet_libraries()
    hydra_config = HydraConfig.get()
    folder = Path(hydra_config.runtime.output_dir)
    check_headers(config, hydra_config.runtime.choices)
    values = values_of(config, throw_on_missing=True)
    learners, values = values["learners"], with_sites(values, hydra_config.overrides.task)
    mask_output(values)
    check_learners(learners, values["learners"], hydra_config.overrides.task)
    as_given = values  # by which a sweep knows its job
    typed = {word.partition("=")[0].lstrip("+") for word in hydra_config.overrides.task}
    if _is_given_in_epochs(values, typed):
        from dd_lightning.experiment.training.epochs import length_by_epochs  # imports Lightning

        # The task's settings may refer to this number, so all are resolved again.
        config.trainer.max_steps = length_by_epochs(values, "trainer.max_epochs" in typed)
        values = values_of(config)
    if values.get("tokens_per_parameter") and not values["launcher"].get("resume"):
        from dd_lightning.experiment.training.epochs import length_by_size

        config.budget.tokens, config.trainer.max_steps = length_by_size(values)
        values = with_sites(values_of(config), hydra_config.overrides.task)
    if hydra_config.mode != RunMode.MULTIRUN:
        check_run_folder("hydra.run.dir", hydra_config.run.dir)
        return _watch(folder, values) if _is_on_cluster(folder, values) else _play(folder, values)
    check_run_folder("hydra.sweep.dir", hydra_config.sweep.dir)
    with (
        ends_with_sweep() if _is_worker() else nullcontext(),
        own_folder(folder, as_given, hydra_config.overrides.task),
    ):
        try:
            return _play_job(folder, as_job(values, hydra_config.overrides.task))
        except KeyboardInterrupt:
            if values["mode"] == "simulate" and open_run(folder).status != "finished":
                archive_aim_run(folder, values["logger"] or {})  # the sweep repeats it
            where = setting_as_typed("hydra.sweep.dir", str(hydra_config.sweep.dir))
            print(f"to continue: the same command with {where}", flush=True)
            raise


def quiet_libraries() -> None:
    """Limit `TALKATIVE` to warnings, unless the user has set their level or asked for `DEBUG`."""
    for logger in map(logging.getLogger, TALKATIVE):
        if logger.level == logging.NOTSET and logger.getEffectiveLevel() == logging.INFO:
            logger.setLevel(logging.WARNING)


def _is_given_in_epochs(values: dict[str, Any], typed: set[str]) -> bool:
    trainer = values.get("trainer")
    not_given = (-1,) if "trainer.max_steps" in typed else (-1, TrainerArguments().max_steps)
    if not isinstance(trainer, dict) or trainer.get("max_steps") not in not_given:
        return False
    epochs = trainer.get("max_epochs")
    return isinstance(epochs, int) and epochs > 0 and "script" not in values["task"]


def _is_worker() -> bool:
    """Whether joblib plays this job, perhaps beside others that share the terminal."""
    own = HydraConfig.get()
    return own.mode == RunMode.MULTIRUN and "joblib" in own.launcher._target_


def _play_job(folder: Path, values: dict[str, Any]) -> Any:
    """A job of a sweep, unless it has finished."""
    # The cluster is asked before the summary is read: a run that ends between the two has finished.
    is_on_cluster = open_run(folder).status != "finished" and _is_on_cluster(folder, values)
    status = open_run(folder).status
    if status == "finished":
        check_study(values)
        found = objective_of(folder, values)
        store_plan(folder, values.get("study"))
        print(f"skipped: {folder} has finished; objective {found}", flush=True)
        return found
    if is_on_cluster:
        return _watch(folder, values)
    has_begun = (folder / TAPE).exists()
    has_checkpoint = any((folder / "syncer").glob("*.ckpt"))
    goes_on = values["launcher"].get("resume") is not None and has_begun and has_checkpoint
    if not goes_on:
        if has_begun:
            said = f"earlier start {status or 'cut short'}: anew in {folder}"
            print(said, flush=True)
        archive_aim_run(folder, _stored(folder, values).get("logger") or {})
        empty_folder(folder)
        values = values | {"launcher": values["launcher"] | {"resume": None}}
    if isinstance(mirror := values["launcher"].get("mirror"), str):
        before = _stored(folder, values)["launcher"].get("mirror") if goes_on else None
        mirror = job_mirror(mirror, folder, before)
        values = values | {"launcher": values["launcher"] | {"mirror": mirror}}
    return _play(folder, values)


def _play(folder: Path, values: dict[str, Any]) -> Any:
    """Start or resume the run in `folder`; returns as `_conclude`."""
    settings = _settings_of(folder, values)
    code = own_code(settings.values)
    for package in partly_read(code):
        note = f"note: edits of {package} are noticed only in its nearest {MOST_MODULES} modules."
        print(note, file=sys.stderr)
    record_code(folder, code, is_resumed=settings.resume is not None)
    try:
        outcome = _execute(settings, folder)
    except ChildFailed as error:  # before anything runs: its data could not be made
        print(error, flush=True)
        outcome = Outcome("failed", [str(error)])
    return _conclude(outcome, folder, settings.values)


def _watch(folder: Path, values: dict[str, Any]) -> Any:
    """Follow the run that an earlier launcher has left on a cluster; returns as `_conclude`."""
    wait = bool(values["launcher"].get("wait", True))
    stored = _stored(folder, values)
    outcome = watch_run(engine_of(stored, folder), folder, open_view(folder), wait)
    return _conclude(outcome, folder, stored)


def _conclude(outcome: Outcome, folder: Path, values: dict[str, Any]) -> Any:
    """Print the last lines; the run's objective, or None where it goes on without us."""
    lines = [] if outcome.status in (RUNNING, "failed") else result_lines(folder)
    if outcome.status != RUNNING and not (folder / JOB).exists():  # a sweep says it for all jobs
        lines += next_lines(folder, outcome.status, values)
    planned = list(values.get("launcher", {}).get("sites") or ())[: values.get("learners")]
    if outcome.status == "finished" and outcome.problems and not planned:
        planned = [str(index) for index in range(values.get("learners") or 0)]
    print(*lines, last_line(folder, outcome.status, planned), sep="\n", flush=True)
    if outcome.status == RUNNING:
        return None
    if outcome.status == "interrupted" or outcome.was_told_to_end:
        raise KeyboardInterrupt
    if outcome.status == "failed" or outcome.problems:
        # A crash, which comes with the end of a log, may be noticed after its consequences.
        crashes = [problem for problem in outcome.problems if "; end of " in problem]
        reason = (crashes or outcome.problems)[0].partition("; end of ")[0]
        how = "finished, but with a problem" if outcome.status == "finished" else "failed"
        raise RunFailed(f"the run in {folder} {how}: {reason}")
    return objective_of(folder, values)


def _is_on_cluster(folder: Path, values: dict[str, Any]) -> bool:
    """Whether a cluster's engine has the run. Raises RunFailed where it does not say."""
    values = _stored(folder, values)  # a run is where it was started, whatever is asked now
    if value_at(values, "launcher.name") not in ON_CLUSTERS.choices or is_data_parallel(values):
        return False
    try:
        return bool(engine_of(values, folder).states())
    except NoAnswer as error:
        raise RunFailed(
            f"{error}, so the run in {folder} may be alive: nothing was removed or submitted. "
            "Give the same command again when it answers."
        ) from error


def _stored(folder: Path, values: dict[str, Any]) -> dict[str, Any]:
    """Return the settings of the run that was started in `folder`, if one was; else `values`."""
    return open_run(folder).settings or values


def _new_settings(folder: Path, values: dict[str, Any]) -> Settings:
    """Check the settings of a new run, and claim its folder."""
    choices = HydraConfig.get().runtime.choices
    values = name_aim_experiment(for_new_run(values), choices.get("experiment"))
    values = with_commit(values)
    settings = check_settings(with_choices(values, choices, own_code(values)))
    check_study(settings.values)
    if (folder / TAPE).exists():
        allowed = "another one (hydra.run.dir, or --folder of `dd-lightning run`)"
        if not settings.experiment.baseline:  # which cannot be resumed
            allowed += ", or launcher.resume=last to go on with that run"
        raise SettingError(
            f"the run's folder is {str(folder)!r}, which holds a run already; allowed: {allowed}."
        )
    claim_folder(folder)
    return settings


def _settings_of(folder: Path, values: dict[str, Any]) -> Settings:
    """Checked; those of the run in `folder` where that is continued."""
    if values["launcher"].get("resume") is None:
        settings = _new_settings(folder, values)
    else:
        settings = resume_run(folder, values, HydraConfig.get().overrides.task)
    key = values["launcher"].get("recovery_key")
    if settings.launcher.mirror is not None and not settings.experiment.is_simulated:
        for line in provide_key(folder, settings.launcher.mirror, key):
            print(line, flush=True)
    if not settings.experiment.baseline:
        for sentence in settings.syncer.cautions():
            print(f"warning: {sentence}", file=sys.stderr, flush=True)
    return settings


def _execute(settings: Settings, folder: Path) -> Outcome:
    """In processes, which have torch and Lightning imported for them, or simulated in this one."""
    view = View(folder) if _is_worker() else open_view(folder)
    view.told.update(settings.syncer.cautions())  # the syncer says them again
    if settings.launcher.sites:
        from dd_lightning.launch.sites.home import run_at_sites

        return run_at_sites(settings, folder, view)
    if settings.launcher.is_cluster:
        engine = engine_of(settings.values, folder)
        submit_run(engine, settings, folder)
        return watch_run(engine, folder, view, settings.launcher.wait)
    if not settings.experiment.is_simulated:
        return run_locally(settings, folder, view)
    if HydraConfig.get().mode == RunMode.MULTIRUN:
        about_gpu = take_gpu_for_job(settings, Path(HydraConfig.get().sweep.dir), _is_worker())
        if about_gpu:
            print(about_gpu, flush=True)
    import torch

    from dd_lightning.experiment.training.task import check_task
    from dd_lightning.lab.simulate.data_parallel import DataParallelRun
    from dd_lightning.lab.simulate.run import SimulatedRun

    # sums depend on the number of threads: the same on every machine
    torch.set_num_threads(settings.launcher.threads_per_process)
    data = check_task(settings.values, settings.syncer.num_data_slots)
    kind = DataParallelRun if settings.experiment.baseline else SimulatedRun
    return kind(settings, folder, data, view, draw=DRAWS_SIMULATION.get()).execute()


if __name__ == "__main__":
    main()
