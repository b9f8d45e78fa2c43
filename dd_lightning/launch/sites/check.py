"""Tries a site's device, model and data: `python -m dd_lightning.launch.sites.check CONFIG`."""

from __future__ import annotations

import json
import sys
from pathlib import Path

from dd_lightning.commands.rehearsal import Rank, check_device
from dd_lightning.errors import SettingError, report_error
from dd_lightning.experiment.settings.experiment import Experiment
from dd_lightning.experiment.training.learner import check_gpus
from dd_lightning.experiment.training.task import accelerator_here, check_task
from dd_lightning.settings.masking import mask_output
from dd_lightning.settings.reading import read_struct
from dd_lightning.settings.yaml_files import read_yaml


def check(config: Path) -> str:
    """Check the device and the task, and return a description of the device.

    Raises SettingError if the learner could not start.
    """
    values = read_yaml(config)
    mask_output(values)
    experiment = read_struct(Experiment, values)
    device = f"what {experiment.launcher.name} gives it"
    share = experiment.learner.share
    if experiment.launcher.is_local:
        accelerator = accelerator_here(experiment.trainer.get("accelerator", "auto"))
        check_gpus(accelerator, experiment.learner.devices)
        try:
            is_cpu = experiment.trainer.get("accelerator") == "cpu"
            device = "the CPU" if is_cpu else check_device(Rank())
        except ValueError as error:
            raise SettingError(str(error)) from error
    if not experiment.is_script:
        check_task(values, share.count if share else 1).prepare_data()
    return device


if __name__ == "__main__":
    try:
        print(json.dumps({"device": check(Path(sys.argv[1]))}), flush=True)
    except Exception as failure:
        sys.exit(report_error(failure))
