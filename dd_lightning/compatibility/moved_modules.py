"""Keeps the released import paths of the modules that lie in a folder of their subject.

The former name gives the same module object, without a warning. So `_target_`s, pickled class
names, patches and `python -m` all work as they did. `import dd_lightning` loads this module, so it
imports neither torch nor any module of ours.
"""

from __future__ import annotations

import importlib
import importlib.abc
import importlib.util
import sys
from collections.abc import Callable
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

# Each folder has these modules, which a release had one folder up. New modules need no entry.
FOLDERS = {
    "compatibility": ["deprecated", "deprecated_algorithm", "moved_modules"],
    "host": ["cores", "gpus", "locks"],
    "settings": ["masking", "yaml_files"],
    "hub_models": ["pretrained", "pretrained_files"],
    "protocol.defaults": ["automatic", "merge_choice", "merge_cost"],
    "protocol.model": ["fates", "meaning", "model_files", "remarks"],
    "protocol.data": ["slots", "slot_link", "data_comparison"],
    "protocol.safeguards": [
        "guard",
        "health",
        "loss_watch",
        "learner_settings",
        "overshoot",
        "merge_watch",
    ],
    "protocol.bandwidth": ["link_plan", "links", "participation", "head_start", "stalls"],
    "protocol.clock": ["sizes", "progress", "last_merge"],
    "protocol.saving": ["checkpoint_interval", "checkpoints", "saved_steps"],
    "protocol.recovery": ["lineage", "survivors", "shortfalls", "replacement", "rollback"],
    "protocol.delivery": [
        "downloads",
        "kept_versions",
        "offers",
        "first_download",
        "first_upload",
        "last_download",
    ],
    "protocol.merges": ["intake", "results", "round_rows", "lost_work"],
    "protocol.sites": ["planned", "forgetting"],
    "learner.process": ["machine", "stopping", "interrupts", "interfaces"],
    "learner.exchange": [
        "joining",
        "meaning",
        "last_download",
        "saved_weights",
        "unsent",
        "workers",
        "logged",
    ],
    "learner.clock": ["pacing", "rates", "schedulers", "schedules"],
    "learner.loops": [
        "fabric",
        "huggingface",
        "trainer_end",
        "trainer_folders",
        "trainer_late",
        "trainer_loops",
        "trainer_schedules",
    ],
    "lab.launch.configuration": [
        "command_line",
        "refusals",
        "site_settings",
        "site_gpus",
        "syncer_settings",
    ],
    "lab.launch.jobs": [
        "devices",
        "disks",
        "learner_command",
        "learner_flags",
        "logs",
        "patience",
        "restarts",
        "syncers",
    ],
    "lab.launch.training": ["data_slots", "observers"],
    "lab.launch.resuming": [
        "extension",
        "resumed_changes",
        "steering",
        "optimizer_settings",
        "takeover",
    ],
    "lab.launch.clusters": [
        "job_memory",
        "other_syncers",
        "ray_jobs",
        "slurm_scripts",
        "syncer_job",
    ],
}


def _find_homes() -> dict[str, str]:
    """Map the former name of each moved module to its name of today."""
    homes: dict[str, str] = {}
    for folder, modules in FOLDERS.items():
        package = f"dd_lightning.{folder}"
        parent = package.rpartition(".")[0]
        homes |= {f"{parent}.{module}": f"{package}.{module}" for module in modules}
    return homes


HOMES = _find_homes()


class MovedModules(importlib.abc.InspectLoader):
    """Finds and loads a module under its former name."""

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        if name not in HOMES:
            return None
        return importlib.util.spec_from_loader(name, self, origin=HOMES[name], is_package=False)

    def exec_module(self, module: ModuleType) -> None:  # type: ignore[override]
        # An import returns whatever stands in `sys.modules` once the loader has run.
        sys.modules[module.__name__] = importlib.import_module(HOMES[module.__name__])

    def get_source(self, fullname: str) -> str:
        """Return what `python -m` runs. The batch scripts of a running job have such commands."""
        arguments = f"{HOMES[fullname]!r}, run_name='__main__', alter_sys=True"
        return f"import runpy; runpy.run_module({arguments})"


def find_moved_modules() -> None:
    """Make `import` find the moved modules under their former names."""
    if not any(isinstance(finder, MovedModules) for finder in sys.meta_path):
        # It comes first, since a wheel built in a used checkout can hold the former files too.
        sys.meta_path.insert(0, MovedModules())


def with_moved_modules(package: str, find: Callable[[str], Any]) -> Callable[[str], Any]:
    """Extend a package's `__getattr__`, since its moved modules were its attributes too."""

    def find_any(name: str) -> Any:
        former = f"{package}.{name}"
        return importlib.import_module(former) if former in HOMES else find(name)

    return find_any
