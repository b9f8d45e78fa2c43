"""Adapts Hydra to our commands: our YAML reader, private folders, masked secrets, Python 3.14."""

from __future__ import annotations

import argparse
import copy
import os
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

import yaml
from hydra._internal.core_plugins import file_config_source
from hydra._internal.sources_registry import SourcesRegistry
from hydra.core.hydra_config import HydraConfig
from hydra.experimental.callback import Callback
from hydra.plugins.config_source import ConfigResult
from hydra.types import RunMode
from omegaconf import DictConfig, OmegaConf

from dd_lightning.errors import ExitCode, SettingError
from dd_lightning.files import is_url, write_atomically
from dd_lightning.host.users import writing_privately
from dd_lightning.records.tape import TAPE
from dd_lightning.settings.masking import mask
from dd_lightning.settings.yaml_files import parse_yaml, read_text


class FileConfigSource(file_config_source.FileConfigSource):
    """Replaces Hydra's reader of `file://` configurations. Hydra requires the same class name."""

    def load_config(self, config_path: str) -> ConfigResult:
        """Read a configuration file. Raises SettingError if Hydra could not compose it."""
        path = Path(self.path, self._normalize_file_name(config_path))
        if not path.exists():
            return super().load_config(config_path)  # Hydra's own error lists the choices
        text = read_text(path)
        values = parse_yaml(text, str(path))
        if not isinstance(values, dict | list | None):
            raise SettingError(f"{path} holds a single value; allowed: settings, as `key: value`.")
        return ConfigResult(
            config=OmegaConf.create({} if values is None else values),
            path=f"{self.scheme()}://{self.path}",
            provider=self.provider,
            header=self._get_header_dict(text),
        )


def use_our_yaml_reader() -> None:
    """Make Hydra use our YAML reader in this process.

    This writes into Hydra's registry, since there is no public way to replace a source.
    """
    SourcesRegistry.instance().types[FileConfigSource.scheme()] = FileConfigSource


class PrivateFolder(Callback):
    """Makes the folder of a run or a sweep before Hydra does, which would leave it open to all."""

    _writing = ExitStack()  # of the class, since a sweep's launcher pickles the callbacks

    def on_run_start(self, config: DictConfig, **_: Any) -> None:
        self._enter(config, "run")

    def on_multirun_start(self, config: DictConfig, **_: Any) -> None:
        self._enter(config, "sweep")

    def on_run_end(self, config: DictConfig, **_: Any) -> None:
        self._writing.close()

    def on_multirun_end(self, config: DictConfig, **_: Any) -> None:
        self._writing.close()

    def _enter(self, config: DictConfig, kind: str) -> None:
        if OmegaConf.is_interpolation(config.hydra[kind], "dir"):  # It may use `${hydra:...}`.
            HydraConfig.instance().set_config(copy.deepcopy(config))
        if not is_url(folder := str(config.hydra[kind].dir)):
            try:
                check_hydra_records(Path(folder))
            except SettingError as error:  # Hydra would make a warning of any `Exception`
                print(error, file=sys.stderr)
                raise SystemExit(ExitCode.WRONG_SETTING) from None
            with suppress(OSError):  # Hydra fails at the same folder, and its error ends the launch
                self._writing.enter_context(writing_privately(Path(folder)))


def check_hydra_records(folder: Path) -> None:
    """Raise SettingError if Hydra would overwrite there what it has recorded of another program."""
    if os.path.exists(folder / TAPE):
        return
    for record in (folder / ".hydra" / "hydra.yaml", folder / "multirun.yaml"):
        content = record.read_bytes() if os.path.isfile(record) else b""
        if content and b"dd_lightning.conf" not in content:  # a killed launch leaves an empty one
            raise SettingError(
                f"the run's folder is {str(folder)!r}, where a run would overwrite Hydra's records "
                f"of another program, such as {record}; allowed: another folder."
            )


def mask_hydra_records() -> None:
    """Mask the secrets in the copies of settings and command line that Hydra wrote for this job."""
    hydra = HydraConfig.get()
    files = []
    if hydra.mode == RunMode.MULTIRUN:
        files += list(Path(hydra.sweep.dir).glob("multirun.yaml"))
    if hydra.output_subdir is not None:
        files += Path(hydra.runtime.output_dir, hydra.output_subdir).glob("*.yaml")
    for file in files:
        values = yaml.safe_load(file.read_bytes())
        if (masked := mask(values)) != values:
            if isinstance(masked, dict) and "hydra" in masked:  # the overrides, joined by commas
                masked["hydra"]["job"].pop("override_dirname", None)
            write_atomically(file, OmegaConf.to_yaml(masked))


@contextmanager
def lazy_help_allowed() -> Iterator[None]:
    """Turn off argparse's check of help texts, which came with Python 3.14.

    One of Hydra 1.3's help texts is an object that becomes a text only when it is shown. The check
    refuses it, so no function with `hydra.main` could start.
    """
    parser: Any = argparse.ArgumentParser
    parser._check_help = lambda *_: None  # this hides the method of its base class
    try:
        yield
    finally:
        del parser._check_help
