"""Prepare the data of a small task before a run, and print its folder and size as JSON.

This takes the settings of `dd-lightning launch`. If the data is there already, every shard is
checked against its checksum. The pretraining tasks stream their files, and need no preparing.

Example:
  dd-lightning prepare task=text task.data.source=folder task.data.path=my_texts
"""

from __future__ import annotations

import json
import sys

import hydra
from hydra.errors import InstantiationException
from hydra.utils import instantiate
from omegaconf import DictConfig

from dd_lightning.errors import ExitCode, SettingError, report_error
from dd_lightning.experiment.settings.composing import WRONG_SETTINGS, PastHydra, errors_raised
from dd_lightning.experiment.settings.hydra_files import lazy_help_allowed, use_our_yaml_reader
from dd_lightning.experiment.settings.refusals import one_line
from dd_lightning.tasks.data.shards import read_manifest


def prepare_data(task: DictConfig) -> dict[str, object]:
    """Build and verify the task's data, and return a description of it."""
    datamodule = instantiate(task.data, _convert_=task.data.get("_convert_", "all"))
    if not hasattr(datamodule, "fetch_shards"):
        raise SettingError(f"task={task.name} has no shards to prepare: launch it as it is.")
    datamodule.prepare_data()
    datamodule.fetch_shards()
    folder = datamodule.folder
    manifest = read_manifest(folder, verify=True)
    shards = manifest.train + manifest.validation
    return {
        "folder": str(folder),
        "train_samples": sum(shard.samples for shard in manifest.train),
        "validation_samples": sum(shard.samples for shard in manifest.validation),
        "shards": len(shards),
        "bytes": sum(shard.bytes for shard in shards),
        "licence": manifest.info["licence"],
        "attribution": manifest.info["attribution"],
    }


def main(argv: list[str]) -> None:
    """Prepare the data for the given `launch` settings. A wrong setting gives exit code 2."""
    if {"-h", "--help"} & set(argv):  # Hydra's would be that of `launch`
        print(f"usage: dd-lightning prepare [KEY=VALUE ...]\n\n{__doc__}")
        raise SystemExit(ExitCode.FINISHED)
    sys.argv = ["dd-lightning prepare", *argv]
    use_our_yaml_reader()
    try:
        with errors_raised(), lazy_help_allowed():
            _job()
    except (PastHydra, *WRONG_SETTINGS) as error:
        reason: BaseException = error
        while isinstance(reason, PastHydra | InstantiationException) and reason.__cause__:
            reason = reason.__cause__
        if isinstance(reason, WRONG_SETTINGS):
            reason = SettingError(one_line(reason))
        raise SystemExit(report_error(reason, "prepare_data: ")) from None


@hydra.main(config_path="pkg://dd_lightning.conf", config_name="config", version_base="1.3")
def _job(config: DictConfig) -> None:
    try:
        print(json.dumps(prepare_data(config.task), indent=1))
    except Exception as error:
        raise PastHydra from error
