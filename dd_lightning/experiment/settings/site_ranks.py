"""Keeps a site's number of ranks where the user has chosen it, or an earlier start has used it.

Otherwise a site gets one rank for each of its `gpus`; see `Site.applied_to`.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from omegaconf import DictConfig, OmegaConf

from dd_lightning.experiment.settings.site_settings import RANKS, SITES, sites_of
from dd_lightning.settings.yaml_files import read_stored


def values_of(config: DictConfig, throw_on_missing: bool = False) -> Any:
    """Resolve a configuration, and note an explicit `learner.devices` in `launcher.ranks`.

    Our presets give that setting as an interpolation, so any other value is the user's.
    """
    values: Any = OmegaConf.to_container(config, resolve=True, throw_on_missing=throw_on_missing)
    if OmegaConf.select(config, "launcher.name") == SITES:
        written: Any = OmegaConf.to_container(config.learner)
        if written.get("devices") not in (None, "${oc.decode:'1'}", "${oc.decode:'2'}"):
            values["launcher"]["ranks"] = {key: values["learner"][key] for key in RANKS}
    return values


def with_kept_ranks(
    run: Path, stored: Mapping[str, Any], changes: Mapping[str, Any]
) -> dict[str, Any]:
    """Return a resume's changes, with those that leave each site the ranks in its file.

    If its file has other ranks than its `gpus` give, following those would multiply its batch.
    """
    kept: dict[str, Any] = {}
    for name, site in sites_of(stored).items():
        file = run / SITES / f"{name}.site"
        prefix = f"launcher.sites.{name}.learner."
        is_changed = any(prefix + key in changes for key in RANKS)
        if not site.gpus or "devices" in site.learner or is_changed or not file.is_file():
            continue
        before = read_stored(file)["settings"]["learner"]
        now = site.applied_to(stored)["learner"]
        kept |= {prefix + key: before[key] for key in RANKS if before[key] != now[key]}
    return kept | dict(changes)
