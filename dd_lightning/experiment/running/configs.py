"""Writes what a run's processes read when they start: settings, keys and folders."""

from __future__ import annotations

from pathlib import Path

from dd_lightning.experiment.run_files import KEYS
from dd_lightning.experiment.settings.tree import Settings
from dd_lightning.files import taking_turns
from dd_lightning.host.users import make_own_folder
from dd_lightning.settings.yaml_files import write_stored
from dd_lightning.syncer.folder import CONFIG, SYNCER_CONFIG
from dd_lightning.transport.addresses import part_folder
from dd_lightning.transport.keys import OPERATOR, SYNCER_FILE, new_keys


def write_configs(settings: Settings, folder: Path) -> None:
    """Write what the processes read: `config.yaml`, `syncer.yaml` and the keys, if any."""
    make_own_folder(folder)
    with taking_turns(folder / CONFIG):
        make_folders(folder, settings.experiment.syncers)
        write_stored(folder / CONFIG, settings.values)
        write_stored(folder / SYNCER_CONFIG, settings.syncer.to_dict())
    if settings.launcher.keys and not (folder / KEYS / SYNCER_FILE).exists():
        may_join = [str(index) for index in range(settings.syncer.num_data_slots)]
        new_keys(folder / KEYS, list(settings.launcher.sites or may_join), OPERATOR)


def make_folders(run: Path, count: int) -> None:
    """Make the folders of several syncers, by which all commands know how many the run has."""
    if count <= 1:
        return
    for index in range(count):
        folder = part_folder(run, index, count) if index else run
        (folder / "syncer").mkdir(parents=True, exist_ok=True)
