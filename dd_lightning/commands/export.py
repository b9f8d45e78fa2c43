"""`dd-lightning export`: finds a run's checkpoint, and writes its global model."""

from __future__ import annotations

import argparse
import inspect
import json
import logging
import os
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from pickle import UnpicklingError
from typing import Any

import torch
from torch import Tensor

from dd_lightning.algorithm import canonical_name, import_class, split_name
from dd_lightning.commands.export_flags import FOLDERS, SUFFIXES, make_parser
from dd_lightning.commands.export_folder import save_as_described, save_from_module
from dd_lightning.commands.export_state import TrainedState
from dd_lightning.errors import OutageError, SettingError
from dd_lightning.files import local_path
from dd_lightning.protocol import some_names
from dd_lightning.protocol.config import MOST_COUNT
from dd_lightning.protocol.saving.saved_steps import flaws, step_of
from dd_lightning.settings.yaml_files import read_yaml
from dd_lightning.syncer import cut_file, read_manifest
from dd_lightning.syncer.best import best_files
from dd_lightning.syncer.history import checkpoint_at, read_history
from dd_lightning.syncer.parts import common_files, newest_whole, syncer_folders
from dd_lightning.syncer.shards.older_runs import disagreements, is_older
from dd_lightning.theta import (
    SyncerCheckpoint,
    parameters_sha256,
    put_together,
    read_checkpoint,
)

NOT_EXPORTED = ("optimizer_states", "lr_schedulers", "callbacks", "decoupled_diloco")
TIED = (
    "Tied weights ({names}) are stored under each name, as `load_state_dict` needs.\n"
    "For `safetensors.torch.load_model`, export with --tied-once."
)
_NEEDED = (
    "--format is 'lightning', which needs what only the module knows. Give --learner FILE, a "
    "checkpoint that a learner's Trainer wrote; or --module your_package.YourModule, if it is "
    "built without arguments; or --format safetensors or state_dict, which need neither."
)


def find_checkpoints(
    run: Path, cut: str | None = None, step: int | None = None, allow_mixed: bool = False
) -> list[Path]:
    """Return the newest checkpoint of a run or that cut, or the file itself.

    Of several syncers before release 0.9.0 it has a file of each, and with `allow_mixed` these are
    each one's newest. Raises ValueError where there is none.
    """
    if step is not None and (cut is not None or not run.is_dir()):
        raise SettingError("--step needs the run's folder, and no --cut.")
    if cut is not None and not run.is_dir():
        raise SettingError(f"run is {str(run)!r}; allowed with --cut: the run's folder.")
    if not run.is_dir():
        return [run]
    if not (run / "syncer").is_dir() and step is None and (newest := newest_whole(run)):
        return [newest]  # it is the run's `syncer/` itself
    if cut is None and not allow_mixed:
        return common_files(run, step)
    first, *others = syncer_folders(run)
    found = [_own_checkpoint(first, cut, step)]
    if is_older(found[0]):
        found += [_own_checkpoint(folder, cut, step) for folder in others]
    return found


def _own_checkpoint(folder: Path, cut: str | None, step: int | None) -> Path:
    if cut is not None:
        read_manifest(folder, cut)  # it refuses what is not complete
        return folder / cut_file(cut)
    return checkpoint_at(folder, MOST_COUNT if step is None else step)


def doubts(parts: Sequence[SyncerCheckpoint], theta: SyncerCheckpoint) -> list[str]:
    """Warnings, where the model looks ruined or its parts do not hold the same training."""
    ruined = parts[0].state.get("core", {}).get("loss_watch", {}).get("ruined")
    said = [f"{ruined}."] if ruined else []
    found = {one for part in parts for one in flaws(part.state.get("core", {}))}
    said += [f"the checkpoint is not of one step: {one}." for one in sorted(found)]
    if len(parts) == 1:
        return said
    said += disagreements([part.state["core"] for part in parts])
    if lacking := {split_name(name)[0] for name in theta.values} - theta.whole.keys():
        said.append(
            f"left out, since only some of their rows were merged after they were unfrozen: "
            f"{', '.join(sorted(lacking))}."
        )
    return said


def _passed_over(parts: Sequence[SyncerCheckpoint]) -> list[str]:
    """Return a warning if a syncer before 0.9.0 has a newer checkpoint than the common one."""
    newest = [read_history(part.path.parent)[0] for part in parts]
    if [one.file for one in newest] == [part.path.name for part in parts]:
        return []
    return [
        f"the model is of step {step_of(parts[0].state['core'])}, the newest that all syncers "
        f"have saved; their own newest are of the steps {[one.step for one in newest]}."
    ]


def from_learner(
    file: Path, theta: SyncerCheckpoint | TrainedState, trusted: bool
) -> dict[str, Any]:
    """A learner's checkpoint with Θ in it, and without what only its training needs.

    Raises:
        ValueError: not a Lightning checkpoint, another model's, or one with classes in it.
    """
    try:
        found = torch.load(file, map_location="cpu", weights_only=not trusted)
    except OSError as error:
        raise SettingError(f"--learner is {str(file)!r}: {error.strerror}") from error
    except UnpicklingError as error:
        raise SettingError(
            f"--learner is {str(file)!r}, which holds more than plain values (a class among the "
            "hyperparameters?); add --trust to load it all the same, if the file is your own."
        ) from error
    if "state_dict" not in found:
        raise SettingError(f"--learner is {str(file)!r}; allowed: a checkpoint of Lightning's.")
    state = theta if isinstance(theta, TrainedState) else TrainedState.of(theta)
    whose = f"the learner's checkpoint {file.name}"
    state.warn(state.into_checkpoint(found["state_dict"], whose), f"left out: {whose} lacks them")
    return {name: value for name, value in found.items() if name not in NOT_EXPORTED}


def save_lightning(module: Any, out: Path) -> None:
    """Through a Trainer, so that the file is exactly what this Lightning version reads."""
    import lightning.pytorch as pl

    if not hasattr(module, "training_step"):
        raise SettingError(
            f"--format is 'lightning', but {type(module).__name__} is no LightningModule; use "
            "--format state_dict, safetensors or hf."
        )
    if not isinstance(module, pl.LightningModule):
        import pytorch_lightning as pl

    # This Trainer only writes a file, so its remarks on devices and loggers would mislead.
    logging.getLogger(f"{pl.__name__}.utilities.rank_zero").setLevel(logging.WARNING)
    trainer = pl.Trainer(
        accelerator="cpu",
        devices=1,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    trainer.strategy.connect(module)
    trainer.save_checkpoint(out, weights_only=True)


def task_module(config: Path) -> Any:
    """The module of a run of `dd-lightning launch`; None of any other run."""
    if not config.is_file():
        return None
    values = read_yaml(config) or {}
    if not isinstance(values, dict):
        raise SettingError(f"{config} holds no settings; put back the file that the run wrote.")
    if "module" not in (values.get("task") or {}):
        return None
    from hydra.utils import instantiate

    return instantiate({"_convert_": "all", **values["task"]["module"]})


def save_tensors(tensors: Mapping[str, Tensor], out: Path, form: str) -> None:
    """Raises ValueError where safetensors is missing."""
    if form == "state_dict":
        torch.save(dict(tensors), out)
        return
    try:
        from safetensors.torch import save_file
    except ImportError as error:
        raise SettingError(
            "--format is 'safetensors', whose package is missing: pip install 'dd-lightning[kit]'"
        ) from error
    # dense copies in row order: the format refuses tied tensors, and channels_last
    dense = {name: one.detach().to_dense() for name, one in tensors.items()}
    save_file(
        {name: one.clone(memory_format=torch.contiguous_format) for name, one in dense.items()},
        out,
        metadata={"format": "pt"},
    )


def repeated_names(tensors: Mapping[str, Tensor]) -> list[str]:
    """Return all names of tied tensors except the first of each."""
    firsts: dict[Any, str] = {}
    return [
        name
        for name, one in tensors.items()
        if one.layout == torch.strided and one.numel()
        if firsts.setdefault((one.data_ptr(), one.dtype, one.shape, one.stride()), name) != name
    ]


def without_prefix(tensors: Mapping[str, Any], prefix: str, state: TrainedState) -> dict[str, Any]:
    """Those below a prefix, without it. Raises ValueError where there are none."""
    inside = {n.removeprefix(prefix): one for n, one in tensors.items() if n.startswith(prefix)}
    if not inside:
        allowed = sorted({name.partition(".")[0] for name in tensors if "." in name})
        raise SettingError(
            f"--strip-prefix is {prefix!r}, with which no tensor's name begins; allowed: "
            f"{' | '.join(allowed[:20]) or 'none'}."
        )
    outside = [name for name in tensors if not name.startswith(prefix)]
    state.warn(outside, f"left out, since they are not below {prefix!r}")
    return inside


def _find_config(arguments: argparse.Namespace) -> Path | None:
    """Of --run. Raises ValueError where there is none."""
    if arguments.folder is None:
        return None
    config = local_path("--run", arguments.folder) / "config.yaml"
    if not config.is_file():
        raise SettingError(
            f"--run is {arguments.folder!r}, which has no config.yaml; allowed: the folder of a "
            "run of `dd-lightning launch`."
        )
    return config


def _build_module(path: str) -> Any:
    """The module that --module names. Raises ValueError if it needs arguments."""
    cls = import_class("--module", path)
    try:
        inspect.signature(cls).bind()
    except TypeError as error:
        raise SettingError(
            f"--module is {path!r}; allowed: a module built without arguments ({error}). "
            "Give --learner FILE instead, a checkpoint that a learner's Trainer wrote."
        ) from error
    return cls()


def _task_module_here(config: Path, state: TrainedState, form: str) -> Any:
    """The task's module; None where it needs files of the sites, and the learners' will do."""
    try:
        return task_module(config)
    except Exception as error:
        cause = error.__cause__ or error  # Hydra wraps it
        if (
            form != "hf"
            or not state.files
            or not isinstance(cause, OSError | SettingError | OutageError)
        ):
            raise
        state.warnings.append(
            f"the task's module cannot be built here ({cause}), so the model is exported as the "
            "learners described it."
        )
        return None


def _write(arguments: argparse.Namespace, state: TrainedState, config: Path, out: Path) -> int:
    """The export; how many tensors the model has. Raises ValueError."""
    form, prefix = arguments.format, arguments.strip_prefix.rstrip(".")
    prefix += "." if prefix else ""
    if prefix and form == "lightning":
        raise SettingError("--strip-prefix needs --format safetensors, state_dict or hf.")
    if arguments.tied_once and form not in ("safetensors", "state_dict"):
        raise SettingError("--tied-once needs --format safetensors or state_dict.")
    checkpoint, module, unplaced = None, None, {}
    if arguments.learner is not None:
        file = local_path("--learner", arguments.learner)
        checkpoint = from_learner(file, state, arguments.trust)
    elif arguments.module is not None:
        module = _build_module(arguments.module)
    else:
        module = _task_module_here(config, state, form)
    if module is not None:
        unplaced = state.into_module(module)
        has_own = hasattr(module, "export_state_dict") and form != "lightning" and not prefix
        tensors = module.export_state_dict() if has_own else module.state_dict()
    elif checkpoint is not None:
        tensors = checkpoint["state_dict"]
    elif form == "lightning":
        raise SettingError(_NEEDED)
    else:
        tensors = state.tensors if form in FOLDERS else state.alone()
    if form in ("safetensors", "state_dict"):
        tensors = {**tensors, **unplaced}
        tensors = without_prefix(tensors, prefix, state) if prefix else tensors
        if form == "safetensors":
            others = [name for name, one in tensors.items() if not isinstance(one, Tensor)]
            state.warn(others, "left out, since safetensors holds only tensors")
            tensors = {name: one for name, one in tensors.items() if name not in others}
        repeated = repeated_names({n: one for n, one in tensors.items() if isinstance(one, Tensor)})
        if arguments.tied_once:
            tensors = {name: one for name, one in tensors.items() if name not in repeated}
        elif repeated and form == "safetensors" and not arguments.json:
            print(TIED.format(names=some_names(repeated, 3)))
        save_tensors(tensors, out, form)
        return len(tensors)
    state.warn(unplaced, "left out, since a new module lacks them; --format state_dict has them")
    if form == "lightning":
        torch.save(checkpoint, out) if module is None else save_lightning(module, out)
    elif module is not None:
        save_from_module(module, state, out, form, prefix)
    else:
        learners = {canonical_name(name): one for name, one in tensors.items()}
        save_as_described(state, learners, out, form, prefix)
    return len(tensors)


def _chosen_files(run: Path, arguments: argparse.Namespace) -> tuple[list[Path], list[str]]:
    """Return the checkpoint's parts, and warnings about that choice."""
    if not arguments.best:
        return find_checkpoints(run, arguments.cut, arguments.step, arguments.allow_mixed), []
    if arguments.cut is not None or arguments.step is not None or arguments.allow_mixed:
        raise SettingError("--best chooses the checkpoint; give no --cut, --step or --allow-mixed.")
    return best_files(run)


def main(argv: list[str]) -> int:
    """Export; print what was written, and what it lacks."""
    arguments = make_parser().parse_args(argv)
    run, config = local_path("run", arguments.run), _find_config(arguments)
    out = arguments.out and local_path("--out", arguments.out)
    files, warnings = _chosen_files(run, arguments)
    parts = [read_checkpoint(file) for file in files]
    theta = put_together(parts)
    state = TrainedState.of(theta)
    state.warnings += warnings + doubts(parts, theta)
    if len(parts) > 1 and arguments.cut is None and arguments.step is None and not arguments.best:
        state.warnings += _passed_over(parts)
    file, form, step = files[0], arguments.format, step_of(parts[0].state.get("core", {}))
    if arguments.step not in (None, step):
        state.warnings.append(
            f"the model is of step {step}, the newest that is saved up to --step {arguments.step}."
        )
    if out and out.suffix == SUFFIXES["safetensors"] and form != "safetensors":
        state.warnings.append(
            f"--out ends in {out.suffix}, but --format is {form!r}; give --format safetensors."
        )
    is_in_history = len(files) == 1 and arguments.cut is None and not arguments.best
    beside = file if is_in_history else run / file.name
    out = out or beside.with_name(f"{file.stem}-exported{SUFFIXES.get(form, f'-{form}')}")
    if out.exists() and out.is_dir() != (form in FOLDERS):
        kind = "folder" if form in FOLDERS else "file"
        raise SettingError(f"--out is {str(out)!r}; allowed with --format {form}: a {kind}.")
    out.parent.mkdir(parents=True, exist_ok=True)
    sys.path.append(os.getcwd())  # the project's own modules, as for `python -m`
    folder = file.absolute().parent.parent if beside == file else run
    count = _write(arguments, state, config or folder / "config.yaml", out)
    for sentence in state.warnings:
        print(f"warning: {sentence}", file=sys.stderr)
    written = {
        "checkpoint": ", ".join(map(str, files)),
        "step": step,
        "out": str(out),
        "format": form,
        "tensors": count,
        "parameters_sha256": parameters_sha256(theta.parameters),
        "warnings": state.warnings,
    }
    if arguments.json:
        print(json.dumps(written, indent=1))
    else:
        print(f"{out}: {written['tensors']} tensors from {written['checkpoint']}")
    return 0
