"""Composes a configuration with Hydra outside of `dd-lightning launch`, and gets Hydra's errors."""

from __future__ import annotations

import os
import string
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import hydra
import yaml
from hydra.core.global_hydra import GlobalHydra
from hydra.core.object_type import ObjectType
from hydra.errors import HydraException
from omegaconf import DictConfig, OmegaConf, open_dict
from omegaconf.errors import OmegaConfBaseException

from dd_lightning.algorithm.checks import refuse
from dd_lightning.errors import SettingError
from dd_lightning.experiment.settings.command_line import with_open_keys
from dd_lightning.experiment.settings.hydra_files import use_our_yaml_reader
from dd_lightning.experiment.settings.refusals import one_line
from dd_lightning.experiment.settings.site_settings import RANKS, SITES
from dd_lightning.settings.overrides import quoted

FULL_ERROR = "HYDRA_FULL_ERROR"
Folder = str | os.PathLike[str] | None
WRONG_SETTINGS = (SettingError, HydraException, OmegaConfBaseException, yaml.YAMLError)


class PastHydra(BaseException):
    """Carries its cause past Hydra, which would add lines of its own to the message."""


def compose(overrides: Iterable[str], config_dir: Folder = None) -> DictConfig:
    """Return the configuration with Hydra's own part, and leave the caller's Hydra as it is."""
    words = list(overrides)
    if config_dir is not None:
        path = Path(config_dir).expanduser().resolve()
        if not path.is_dir():
            raise refuse("--config-dir", str(path), "a folder that exists")
        words.append(f"hydra.searchpath=[{quoted(f'file://{path}')}]")
    with _own_hydra():
        return hydra.compose("config", words, return_hydra_config=True)


@contextmanager
def _own_hydra() -> Iterator[None]:
    use_our_yaml_reader()
    callers_hydra = GlobalHydra.instance().hydra
    GlobalHydra.instance().clear()
    try:
        with (
            _in_one_line(),
            hydra.initialize_config_module("dd_lightning.conf", version_base="1.3"),
        ):
            yield
    finally:
        GlobalHydra.instance().hydra = callers_hydra


def launch_help() -> str:
    """Return the help that Hydra would print. It takes seconds for that, since it copies all its
    schemas whenever it lists a group."""
    with _own_hydra():
        loader: Any = GlobalHydra.instance().config_loader()
        options = loader.repository.get_group_options
        groups = [name for name in options("", ObjectType.GROUP) if name != "hydra"]
        for group in groups:
            groups += [f"{group}/{name}" for name in options(group, ObjectType.GROUP)]
        choices = {group: sorted(options(group)) for group in sorted(groups)}
        template = loader.repository.load_config("hydra/help/launch").config.template
    lines = (f"{group}: {', '.join(names)}\n" for group, names in choices.items() if names)
    return string.Template(template).substitute(APP_CONFIG_GROUPS="".join(lines))


def compose_values(overrides: Iterable[str], config_dir: Folder = None) -> dict[str, Any]:
    """Return the resolved settings of a launch with this command line."""
    config = compose(with_open_keys(overrides), config_dir)
    with open_dict(config):
        del config["hydra"]
    with _in_one_line():
        return values_of(config)


def values_of(config: DictConfig, throw_on_missing: bool = False) -> dict[str, Any]:
    """Resolve a configuration, and note an explicit `learner.devices` in `launcher.ranks`.

    Our presets give that setting as an interpolation, so any other value is the user's.
    """
    values: Any = OmegaConf.to_container(config, resolve=True, throw_on_missing=throw_on_missing)
    if OmegaConf.select(config, "launcher.name") == SITES:
        written: Any = OmegaConf.to_container(config.learner)
        if written.get("devices") not in (None, "${oc.decode:'1'}", "${oc.decode:'2'}"):
            values["launcher"]["ranks"] = {key: values["learner"][key] for key in RANKS}
    return dict(values)


@contextmanager
def _in_one_line() -> Iterator[None]:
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
