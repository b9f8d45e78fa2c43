"""The settings `task.*` and `trainer.*`, which go on to the task's classes and to Lightning.

They stay mappings. This module says who may change their keys, and what is wrong for certain.
"""

from __future__ import annotations

import ast
import functools
from collections.abc import Mapping
from importlib.util import find_spec
from pathlib import Path
from typing import Annotated, Any, Literal

from msgspec import Meta, Struct

from dd_lightning.algorithm.checks import refuse
from dd_lightning.errors import SettingError
from dd_lightning.experiment.settings.site_settings import DATA_FILES, SITES
from dd_lightning.settings.fields import (
    OF_A_SITE,
    OF_THE_RUN,
    OF_THE_TASK,
    STEERED,
    AtLeast0,
    AtLeast1,
    Keys,
    May,
    fields_of,
)
from dd_lightning.settings.nested import merged, value_at
from dd_lightning.settings.reading import check_keys, read_struct

OPTIMIZER = "task.module.optimizer"
FILES = tuple(f"task.data.{key}" for key in (*DATA_FILES, "validation"))
KEYS_OF_TASK = Keys(
    {
        "data.*.*": OF_THE_TASK,
        **{key.removeprefix("task."): STEERED for key in FILES},
        "data.batch_size": STEERED,
        "data.sequence_length": STEERED,
        "data.num_workers": STEERED,
        "data.text_field": STEERED,
        "data.encoding": STEERED,
        "data.*": OF_THE_TASK,
        "module.optimizer.kind": OF_THE_TASK,  # The checkpoints hold this optimizer's state.
        "module.optimizer._*": OF_THE_TASK,  # such as `_target_`
        "module.optimizer.*.*": OF_THE_TASK,
        "module.optimizer.*": STEERED,
        "module.*.*": OF_THE_TASK,
        "module.lr": STEERED,
        "module.learning_rate": STEERED,
        "module.weight_decay": STEERED,
        "module.*": OF_THE_TASK,
        "arguments": May.RESUME | OF_A_SITE,  # of a script; only changed numbers are sent
        "validation_loss": May.JOIN | May.OPEN,
    }
)
KEYS_OF_TRAINER = Keys({"callbacks": OF_THE_TASK | May.OPEN, "*": OF_THE_TASK})
# fmt: off
Precision = Literal[
    "32-true", "bf16-mixed", "bf16-true", "16-mixed", "16-true", "64-true", "transformer-engine",
    "transformer-engine-float16", "64", "32", "16", "bf16", 64, 32, 16,
]  # of Lightning's Trainer
# fmt: on


class TrainerArguments(Struct, frozen=True, kw_only=True):
    """These are the arguments of each learner's Trainer in a task. Add others with
    `+trainer.NAME=VALUE`."""

    max_steps: Annotated[AtLeast1, OF_THE_RUN | OF_THE_TASK] = 1000
    """The length of the run, in optimizer steps."""
    max_epochs: int | None = -1
    """With -1, only `max_steps` ends the run. The built-in tasks' data streams are endless."""
    accelerator: Literal["auto", "cpu", "cuda", "gpu", "mps", "tpu"] = "auto"
    """`auto` gives each rank a GPU if there are any. A simulation then uses the CPU."""
    precision: Precision | None = None
    """`null` means `32-true`, or `bf16-mixed` for a pretraining task on a GPU that supports it."""
    gradient_clip_val: Annotated[Annotated[float, Meta(ge=0)] | None, STEERED] = 1.0
    accumulate_grad_batches: Annotated[AtLeast1, STEERED] = 1
    log_every_n_steps: AtLeast0 = 10
    deterministic: bool | Literal["warn"] | None = None
    limit_train_batches: int | float | None = None
    limit_val_batches: int | float | None = 0
    """With 0, learners leave the validation to the evaluator."""
    val_check_interval: Any = None
    check_val_every_n_epoch: int | None = None
    num_sanity_val_steps: int | None = 0
    enable_progress_bar: bool | None = False
    enable_model_summary: bool | None = False


def check_trainer(arguments: Mapping[str, Any]) -> None:
    """Raise SettingError for a wrong argument, before Lightning is there to check them all."""
    if "max_steps" not in arguments:
        raise SettingError("trainer.max_steps is missing; allowed: the length of the run in steps.")
    known = {key: arguments[key] for key in fields_of(TrainerArguments) if key in arguments}
    read_struct(TrainerArguments, known, "trainer.")
    if len(known) < len(arguments):
        check_keys(arguments, trainer_parameters(), "trainer.")


@functools.cache
def trainer_parameters() -> list[str]:
    """Return the arguments of Lightning's Trainer from its file, whose import takes seconds."""
    spec = find_spec("lightning")
    assert spec and spec.origin  # a dependency
    file = Path(spec.origin).parent / "pytorch" / "trainer" / "trainer.py"
    found: Any = ast.parse(file.read_text("utf-8"))
    for name in ("Trainer", "__init__"):
        (found,) = [node for node in found.body if getattr(node, "name", "") == name]
    return [argument.arg for argument in found.args.kwonlyargs]


def check_classes(task: Mapping[str, Any]) -> None:
    """Raise SettingError unless a task names the classes of its module and its data."""
    for part in ("module", "data"):
        found = task.get(part)
        if not isinstance(found, Mapping) or "_target_" not in found:
            raise SettingError(
                f"task.{part}._target_ is missing; allowed: the dotted path of a class."
            )


def check_script(task: Mapping[str, Any], runs_here: bool) -> None:
    """Raise SettingError for a script that is not there, or whose arguments are no list."""
    script = task["script"]
    is_there = isinstance(script, str) and (not runs_here or Path(script).is_file())
    if script != "-m" and not is_there:
        raise SettingError(
            f"there is no program {script!r} in {Path.cwd()}; give its path, or -m MODULE."
        )
    if not isinstance(words := task.get("arguments", []), list | tuple):
        raise refuse("task.arguments", words, "a list with one word in each, as [--lr, 0.1]")


def is_streamed(values: Mapping[str, Any]) -> bool:
    """Whether the task's data is one of ours that takes `train=False` and `validation=False`."""
    return str(value_at(values, "task.data._target_")).startswith("dd_lightning.tasks.streaming.")


def at_home(values: Mapping[str, Any]) -> Mapping[str, Any]:
    """The configuration as the syncer's machine builds the task: where only sites train, it needs
    no other files than those of `task.data.validation`."""
    is_home = value_at(values, "launcher.name") == SITES
    if is_home and is_streamed(values) and values["task"]["data"].get("validation"):
        return merged(values, {"task": {"data": {"train": False}}})
    return values
