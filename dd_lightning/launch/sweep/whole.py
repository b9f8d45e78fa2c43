"""The sweep as a whole: parallel jobs end with it, and the user is told how to continue it."""

from __future__ import annotations

import copy
import ctypes
import os
import shlex
import signal
import sys
import zlib
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from hydra.core.hydra_config import HydraConfig
from hydra.experimental.callback import Callback
from omegaconf import DictConfig, OmegaConf, read_write

from dd_lightning.errors import ExitCode
from dd_lightning.experiment.settings.study import StudyPlan
from dd_lightning.lab.report.measures import as_list, more_is_better, with_task_directions
from dd_lightning.lab.report.stored_settings import (
    swept_names,
)
from dd_lightning.launch.last_lines import dashboard_lines
from dd_lightning.launch.sweep.jobs import SWEPT
from dd_lightning.records.tape import runs_in
from dd_lightning.settings.overrides import setting_as_typed
from dd_lightning.settings.reading import read_struct
from dd_lightning.supervision.forks import PR_SET_PDEATHSIG

PID = "DD_SWEEP_PID"  # of the sweep's process, for the workers that play its jobs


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
        with read_write(sampler := config.hydra.sweeper.sampler):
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
