"""Composes a configuration with Hydra outside of `dd-lightning launch`, and gets Hydra's errors."""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path

import hydra
import yaml
from hydra.core.global_hydra import GlobalHydra
from hydra.errors import HydraException
from omegaconf import DictConfig
from omegaconf.errors import OmegaConfBaseException

from dd_lightning.errors import SettingError
from dd_lightning.experiment.settings.hydra_files import use_our_yaml_reader
from dd_lightning.experiment.settings.refusals import one_line
from dd_lightning.settings.overrides import quoted

FULL_ERROR = "HYDRA_FULL_ERROR"
WRONG_SETTINGS = (SettingError, HydraException, OmegaConfBaseException, yaml.YAMLError)


class PastHydra(BaseException):
    """Carries its cause past Hydra, which would add lines of its own to the message."""


def compose(overrides: Iterable[str], config_dir: Path | None = None) -> DictConfig:
    """Return the configuration with Hydra's own part, and leave the caller's Hydra as it is."""
    words = list(overrides)
    if config_dir is not None:
        words.append(f"hydra.searchpath=[{quoted(f'file://{config_dir}')}]")
    use_our_yaml_reader()
    callers_hydra = GlobalHydra.instance().hydra
    GlobalHydra.instance().clear()
    try:
        with in_one_line(), hydra.initialize_config_module("dd_lightning.conf", version_base="1.3"):
            return hydra.compose("config", words, return_hydra_config=True)
    finally:
        GlobalHydra.instance().hydra = callers_hydra


@contextmanager
def in_one_line() -> Iterator[None]:
    """Turn the errors of Hydra and OmegaConf into a SettingError."""
    try:
        yield
    except (HydraException, OmegaConfBaseException) as error:
        raise SettingError(one_line(error)) from error


@contextmanager
def errors_raised() -> Iterator[None]:
    """In the block, Hydra hands errors to its caller instead of printing them."""
    before = os.environ.get(FULL_ERROR)
    os.environ[FULL_ERROR] = "1"
    try:
        yield
    finally:
        os.environ.pop(FULL_ERROR, None)
        if before is not None:
            os.environ[FULL_ERROR] = before
