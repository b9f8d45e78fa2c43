"""Declares who may change each setting: a resume, a single site, or a site's `join`.

To let a resume change a setting, give it a row in `PERMISSIONS`. A setting without a row stays as
the run began, and is the same at all sites.
"""

from __future__ import annotations

from enum import Flag, auto
from fnmatch import fnmatchcase

from dd_lightning.experiment.settings.site_settings import DATA_FILES, OVERRIDABLE
from dd_lightning.experiment.settings.syncer_settings import ALIASES, MAX_STEPS
from dd_lightning.protocol.config import FIXED


class May(Flag):
    """What may be done with a setting."""

    NOTHING = 0
    RESUME = auto()  # A resume may change it for the whole run.
    RESUME_SITE = auto()  # A resume may change it for one site, as `launcher.sites.NAME.KEY`.
    JOIN = auto()  # A site's `join` may set it.
    PLAN = auto()  # It describes a site for a plan. `join` accepts it, without effect.
    # A site takes a new value from the syncer, without a new file. Never allow this for a setting
    # that could make a site run other code.
    SEND = auto()
    STEER = auto()  # It changes a task's training, and a learner goes on from its checkpoint.
    # A resume may give it without Hydra's `+`, although the default task or launcher lacks the key.
    ADD = auto()


OF_THE_RUN = May.RESUME | May.SEND
OF_A_SITE = May.RESUME_SITE | May.JOIN
OF_THE_TASK = May.JOIN | May.ADD
STEERED = OF_THE_RUN | OF_A_SITE | OF_THE_TASK | May.STEER

OPTIMIZER = "task.module.optimizer"
FILES = tuple(f"task.data.{key}" for key in (*DATA_FILES, "validation"))
JOB_OPTIONS = (  # of a learner's job on Slurm or Ray, which leave the number of its ranks as it is
    *("mem", "mem_per_cpu", "mem_per_gpu", "memory", "cpus_per_task", "num_cpus"),
    *("time", "partition", "account", "qos", "reservation", "constraint", "exclude"),
)

# The first row that matches counts. A row also covers the keys below it, so `group.*` covers a
# group's keys but not the group as a whole, and `group.*.*` covers the parts of their values.
PERMISSIONS: dict[str, May] = {
    # The task
    "task.data.*.*": OF_THE_TASK,
    **dict.fromkeys(FILES, STEERED),
    "task.data.batch_size": STEERED,
    "task.data.num_workers": STEERED,
    "task.data.text_field": STEERED,
    "task.data.encoding": STEERED,
    "task.data.*": OF_THE_TASK,
    f"{OPTIMIZER}.kind": OF_THE_TASK,  # The checkpoints hold this optimizer's state.
    f"{OPTIMIZER}._*": OF_THE_TASK,  # such as `_target_`
    f"{OPTIMIZER}.*.*": OF_THE_TASK,
    f"{OPTIMIZER}.*": STEERED,
    "task.module.*.*": OF_THE_TASK,
    "task.module.lr": STEERED,
    "task.module.learning_rate": STEERED,
    "task.module.weight_decay": STEERED,
    "task.module.*": OF_THE_TASK,
    "task.arguments": May.RESUME | OF_A_SITE,  # of a script; only changed numbers are sent
    "trainer.*.*": OF_THE_TASK,
    "trainer.gradient_clip_val": STEERED,
    "trainer.accumulate_grad_batches": STEERED,
    MAX_STEPS: OF_THE_RUN | OF_THE_TASK,
    "trainer.*": OF_THE_TASK,
    "learner.name": OF_A_SITE,
    "learner.devices": OF_A_SITE,
    "learner.share": May.SEND | May.JOIN,  # The launcher derives it from the sites' data.
    **dict.fromkeys(OVERRIDABLE, May.JOIN),
    # The syncer. A resume keeps all that the learners, their data or the checkpoints depend on.
    **{f"algorithm.{key}": May.SEND for key in FIXED},
    "algorithm.preset": May.SEND,
    "algorithm.max_learners": May.SEND,
    "algorithm.outer._target_": May.SEND,
    "algorithm.outer.*": OF_THE_RUN,
    "algorithm.outer": May.SEND,
    "algorithm.*": OF_THE_RUN,
    "algorithm": May.SEND,
    "timeouts.*": OF_THE_RUN,
    "timeouts": May.SEND,
    "syncer.run_id": May.NOTHING,
    "syncer.*": May.RESUME,
    "merge_threads": May.RESUME,
    "budget.tokens": OF_THE_RUN,
    "budget": May.SEND,
    **{key: OF_THE_RUN for key in ALIASES.values() if key.startswith("checkpoint.")},
    "checkpoint": May.SEND,
    "evaluate.*": May.RESUME,
    # The launcher
    "launcher.max_restarts": OF_THE_RUN,
    "launcher.restart_after_s": OF_THE_RUN,
    "launcher.queue_s": OF_THE_RUN | May.ADD,
    "launcher.address": May.RESUME | May.ADD,
    "launcher.other_syncers": May.RESUME | May.ADD,
    "launcher.ssh_command": May.RESUME | May.ADD,
    "launcher.listen": May.RESUME,
    "launcher.mirror": May.RESUME,
    "launcher.recovery_key": May.RESUME,
    "launcher.metrics": May.RESUME,
    "launcher.wait": May.RESUME,
    "launcher.parameters": May.RESUME,
    "launcher.frozen_parameters": May.RESUME,
    "launcher.syncer": May.RESUME,
    **{f"launcher.learner.{key}": May.RESUME for key in JOB_OPTIONS},
    # The keys that only an entry of `launcher.sites` has
    "ssh": May.RESUME_SITE,
    "tunnel": OF_A_SITE,
    "workdir": OF_A_SITE,
    "address": OF_A_SITE,
    "proxy": OF_A_SITE,
    "setup": OF_A_SITE,
    "slurm": OF_A_SITE,
    "ray": OF_A_SITE,
    "dataset": OF_A_SITE,
    "gpus": May.PLAN,
    "gpu_memory_gb": May.PLAN,
    "region": May.PLAN,
    "mbit_s": May.PLAN,
    "step_s": May.PLAN,
    "price": May.PLAN,
    "egress_price": May.PLAN,
}


def permissions_of(key: str) -> May:
    """Return what may be done with the setting that has this dotted key."""
    for pattern, permissions in PERMISSIONS.items():
        if fnmatchcase(f"{key}.", f"{pattern}.*"):
            return permissions
    return May.NOTHING


def keys_with(permission: May) -> tuple[str, ...]:
    """Return the settings that have a row of their own with this permission."""
    return tuple(
        key for key, granted in PERMISSIONS.items() if permission in granted and "*" not in key
    )
