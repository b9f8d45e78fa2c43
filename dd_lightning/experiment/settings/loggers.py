"""The settings `logger.*`, of which each key names a logger."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from dd_lightning.experiment.settings.launcher import Launcher
from dd_lightning.host.disks import is_on_network_disk
from dd_lightning.records.loggers import LOGGER_KINDS, check_loggers
from dd_lightning.settings.nested import value_at
from dd_lightning.settings.reading import check_keys, warn

CSV = "csv"  # written by the learners; all other loggers by the syncer's process


def completed(loggers: Mapping[str, Any], launcher: Launcher) -> dict[str, dict[str, Any]]:
    """Return the loggers that the run writes, with the defaults of what is not given."""
    named = [key for key, own in loggers.items() if isinstance(own, Mapping) and "_target_" in own]
    check_keys(loggers, (CSV, *LOGGER_KINDS, *named), "logger.")
    found = {CSV: loggers[CSV]} if CSV in loggers else {}
    check_keys(found.get(CSV) or {}, ("flush_logs_every_n_steps", "prefix"), "logger.csv.")
    found |= check_loggers({name: loggers[name] for name in loggers if name != CSV})
    # Aim's repository is a database that needs a local disk. By default it is the current folder.
    is_here = launcher.resume is None and value_at(found, "aim.repo") == "."
    if is_here and (launcher.is_cluster or is_on_network_disk(Path.cwd())):
        warn(
            f"Aim is left out: its repository would be in {Path.cwd()}, which other machines "
            "share. Set logger.aim.repo to a folder on the syncer's own disk, or to "
            "aim://HOST:PORT."
        )
        del found["aim"]
    return found


def name_aim_experiment(values: dict[str, Any], experiment: str | None) -> dict[str, Any]:
    """The configuration with the launched experiment's name as `logger.aim.experiment`, if null."""
    aim = (values["logger"] or {}).get("aim")
    if experiment is None or not isinstance(aim, dict) or aim.get("experiment") is not None:
        return values
    return {**values, "logger": {**values["logger"], "aim": {**aim, "experiment": experiment}}}
