"""Gives Hydra the defaults of the tree's fields, and the presets of `algorithm`.

So `conf/` has only what a choice changes, and a composed configuration still has every key.
"""

from __future__ import annotations

from typing import Any

from hydra.core.config_store import ConfigStore

from dd_lightning.experiment.settings.baseline import DATA_PARALLEL, DataParallel, stand_in
from dd_lightning.experiment.settings.chaos import PoissonSettings
from dd_lightning.experiment.settings.experiment import Experiment
from dd_lightning.experiment.settings.launcher import ELSEWHERE, Launcher
from dd_lightning.experiment.settings.syncer_settings import ALIASES
from dd_lightning.experiment.settings.task import TrainerArguments
from dd_lightning.protocol.config import AlgorithmConfig, SyncerConfig, Timeouts
from dd_lightning.protocol.defaults.presets import PRESETS
from dd_lightning.settings.fields import defaults_of, fields_of
from dd_lightning.settings.nested import set_value
from dd_lightning.stored.settings import FORMAT

# Only a choice fills these groups. A file of the user's may then leave keys to the syncer's preset,
# to Lightning, or to the report.
OF_CHOICES = ("syncer", "trainer", "study")


def defaults_of_launch() -> dict[str, Any]:
    """Return the defaults that hold under any choices, by the keys of a launch."""
    defaults = {"format": FORMAT, **defaults_of(Experiment), "syncer": {}}
    for name, key in ALIASES.items():
        set_value(defaults, key, fields_of(SyncerConfig)[name].default)
    for name, field in fields_of(Experiment).items():
        if field.section and name not in OF_CHOICES:
            defaults[name] = defaults_of(field.section)
    return defaults | {"timeouts": defaults_of(Timeouts)}


def store_defaults() -> None:
    """Put them into Hydra's store, where the `defaults` lists in `conf/` find them.

    The store is the whole process's, and Hydra merges an entry into any file of the same name. So
    the names are ours alone, and none is that of a choice.
    """
    algorithm = defaults_of(AlgorithmConfig)
    entries = {
        "defaults": defaults_of_launch(),
        "trainer": defaults_of(TrainerArguments),
        "poisson": {"poisson": defaults_of(PoissonSettings)},
        DATA_PARALLEL: stand_in({}) | defaults_of(DataParallel) | {"preset": DATA_PARALLEL},
        **{name: algorithm | preset | {"preset": name} for name, preset in PRESETS.items()},
        **{name: defaults_of(Launcher, name) for name in ELSEWHERE.choices},
    }
    for name, values in entries.items():
        ConfigStore.instance().store(f"dd_lightning_{name}", values, provider="dd_lightning")
