"""What `export` has beside the run's checkpoint: a learner's file, or a new module."""

from __future__ import annotations

import argparse
import inspect
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from pickle import UnpicklingError
from typing import Any

import torch
from torch import Tensor

from dd_lightning.algorithm.checks import import_class
from dd_lightning.algorithm.fragments import canonical_name
from dd_lightning.checksums import is_sound
from dd_lightning.commands.export_flags import FOLDERS
from dd_lightning.commands.export_state import NOT_STORED, TrainedState
from dd_lightning.errors import OutageError, SettingError, some_names
from dd_lightning.files import local_path
from dd_lightning.theta import build_network

LEARNER_KEY = "decoupled_diloco"
NOT_EXPORTED = ("optimizer_states", "lr_schedulers", "callbacks", LEARNER_KEY)
BUILT_IN = "dd_lightning.tasks.models."
NOT_HERE = (OSError, SettingError, OutageError)  # what a module raises that lacks its base model


@dataclass(frozen=True, slots=True)
class Source:
    """A new module, a Lightning checkpoint that has the trained weights already, or neither."""

    module: Any = None
    checkpoint: dict[str, Any] | None = None


def find_source(
    arguments: argparse.Namespace,
    state: TrainedState,
    task: Mapping[str, Any],
    run: Mapping[str, Any],
) -> Source:
    """Complete `state` from --learner, and return what gives the export its form.

    Args:
        task: the settings `task` of a launched run, with its `seed`.
        run: the syncer's state in the exported checkpoint.
    """
    if arguments.learner is not None:
        file = local_path("--learner", arguments.learner)
        found = read_weights(file, "--learner", arguments.trust)
        place = _place_in_run(found)
        is_of_run = bool(place.get("run_id")) and place["run_id"] == run.get("run_id")
        doubt = _why_stale(place, run) if is_of_run else "is no learner's checkpoint of this run"
        if doubt:
            state.why_lacking = f"{NOT_STORED}, and {file.name} {doubt}"
        entries = found["state_dict"] if "state_dict" in found else dict(_flat(found))
        offered = {canonical_name(name): value for name, value in entries.items()}
        state.take(offered, from_learner=not doubt)
        has_form = arguments.module is None and arguments.format not in FOLDERS
        if "pytorch-lightning_version" in found and has_form:
            state.into_checkpoint(entries, file.name, is_of_run)
            return Source(checkpoint={n: v for n, v in found.items() if n not in NOT_EXPORTED})
    if arguments.module is not None:
        return Source(_named_module(arguments.module))
    return _of_task(task, state, arguments.format)


def _place_in_run(content: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return what a checkpoint has of `Learner.state_dict`, under whichever key."""
    inner = (value for value in content.values() if isinstance(value, Mapping))
    return next((value for value in inner if {"run_id", "step"} <= value.keys()), {})


def _why_stale(place: Mapping[str, Any], run: Mapping[str, Any]) -> str:
    """Say how a learner's checkpoint is behind the model; "" within one merge of each fragment."""
    step = place["step"] + place.get("start_step", 0)
    model_step = run["core"]["progress"]
    if model_step - step <= run["config"]["algorithm"]["sync_every"]:
        return ""
    return f"is of step {step}, while the model is of step {model_step}; see --step"


def read_weights(file: Path, name: str, trusted: bool = False) -> dict[str, Any]:
    """Return the content of a file of `torch.save` or safetensors. Raises SettingError.

    Args:
        name: of the flag or argument, for messages.
        trusted: unpickle classes too.
    """
    said = f"{name} is {str(file)!r}"
    try:
        with open(file, "rb") as opened:
            start = opened.read(9)
    except OSError as error:
        raise SettingError(f"{said}: {error.strerror}") from error
    damaged = SettingError(
        f"{said}, which is damaged, or no file of torch.save or safetensors. Give a sound one."
    )
    if start.endswith(b"{"):
        from safetensors import SafetensorError
        from safetensors.torch import load_file

        try:
            return dict(load_file(file))
        except SafetensorError as error:
            raise damaged from error
    if not is_sound(file):
        raise damaged
    try:
        found = torch.load(file, map_location="cpu", weights_only=not trusted)
    except UnpicklingError as error:
        raise SettingError(
            f"{said}, which holds more than plain values (a class among the hyperparameters?); "
            "`export --trust` loads it all the same, if the file is your own."
        ) from error
    if not isinstance(found, dict):
        raise SettingError(f"{said}; allowed: a checkpoint or a state_dict.")
    return found


def _flat(content: Mapping[Any, Any]) -> Iterator[tuple[str, Any]]:
    """Yield the entries of a `state_dict`, also from under a key such as "model"."""
    for name, value in content.items():
        if isinstance(value, Mapping) and not str(name).endswith("_extra_state"):
            yield from _flat(value)
        else:
            yield str(name), value


def _named_module(path: str) -> Any:
    """Build the module that --module names. Raises ValueError if that cannot be done here."""
    cls = import_class("--module", path)
    fix = "Give --learner FILE instead, a checkpoint that a learner's Trainer wrote."
    try:
        inspect.signature(cls).bind()
    except TypeError as error:
        raise SettingError(
            f"--module is {path!r}; allowed: a module built without arguments ({error}). {fix}"
        ) from error
    try:
        return cls()
    except OSError as error:
        raise SettingError(
            f"--module is {path!r}, which cannot be built here ({error}). {fix} Or use --format "
            "safetensors without --module."
        ) from error


def _of_task(task: Mapping[str, Any], state: TrainedState, form: str) -> Source:
    """Return the module of a run of `dd-lightning launch`, or do without if its files are gone."""
    if "module" not in task:
        return Source()
    from hydra.utils import get_object

    settings = task["module"]
    is_built_in = settings["_target_"].startswith(BUILT_IN)
    try:
        return Source(_task_module(settings, task["seed"], state, is_built_in))
    except NOT_HERE as error:
        problem = f"the task's module cannot be built here ({str(error).rstrip('.')})"
        if form == "lightning" and is_built_in:
            return Source(checkpoint=_checkpoint_of(settings, state.alone()))
        has_own_names = hasattr(get_object(settings["_target_"]), "export_state_dict")
        has_own_names &= form not in FOLDERS
        if form in ("lightning", "open_clip") or has_own_names:
            fix = "give --learner FILE" if has_own_names else "use --format safetensors"
            raise SettingError(
                f"--format is {form!r}, but {problem}. Export where it can be built, or {fix}."
            ) from error
        state.warnings.append(f"{problem}, so the model is exported as the learners described it.")
        return Source()


def _task_module(
    settings: dict[str, Any], seed: int | None, state: TrainedState, is_built_in: bool
) -> Any:
    """Build the module as a learner does. A built-in one does without its first weights, if these
    are gone, since the checksums tell whether any of them is needed."""
    from hydra.errors import InstantiationException
    from hydra.utils import instantiate
    from lightning.pytorch import seed_everything

    def build(**changes: Any) -> Any:
        if seed is not None:
            seed_everything(seed, verbose=False)
        try:
            return instantiate({"_convert_": "all", **settings, **changes})
        except InstantiationException as error:
            raise error.__cause__ or error from None

    try:
        module = build()
    except NOT_HERE:
        if not is_built_in or not isinstance(settings.get("pretrained"), str):
            raise
        module = build(pretrained=False)  # the setting names a file
    try:
        build_network(module, state.tensors)
    except NOT_HERE as error:
        if not is_built_in:
            raise
        state.warnings.append(f"the model is built without its first weights: {error}")
        module.model = module.build(weights=False)
    layers = {_layer(f"{path}.x") for path, _ in module.named_modules(remove_duplicate=False)}
    if absent := [name for name in state.required if _layer(name) not in layers]:
        raise SettingError(f"it lacks {some_names(absent, 3)}, as if `setup` made them")
    return module


def _layer(name: str) -> str:
    return canonical_name(name).rpartition(".")[0]


def _checkpoint_of(settings: Mapping[str, Any], tensors: dict[str, Tensor]) -> dict[str, Any]:
    """Return the checkpoint of a built-in task, whose hyperparameters are its settings."""
    from lightning.pytorch import __version__

    return {
        "epoch": 0,
        "global_step": 0,
        "pytorch-lightning_version": __version__,
        "state_dict": tensors,
        "hparams_name": "kwargs",
        "hyper_parameters": {n: v for n, v in settings.items() if not n.startswith("_")},
    }
