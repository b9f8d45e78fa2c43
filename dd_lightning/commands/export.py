"""`dd-lightning export`: finds a run's checkpoint, and writes its global model."""

from __future__ import annotations

import argparse
import json
import os
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from torch import Tensor

from dd_lightning.commands.export_files import (
    lightning_checkpoint,
    repeated_names,
    save_safetensors,
    save_torch,
)
from dd_lightning.commands.export_flags import FOLDERS, SUFFIXES, make_parser
from dd_lightning.commands.export_folder import save_as_described, save_from_module
from dd_lightning.commands.export_place import DEFAULT_MARK, check_place, exporting
from dd_lightning.commands.export_sources import Source, find_source
from dd_lightning.commands.export_state import GIVE_LEARNER, TrainedState
from dd_lightning.errors import SettingError, some_names
from dd_lightning.files import local_path
from dd_lightning.protocol.saving.saved_steps import flaws
from dd_lightning.stored.several_syncers import load_whole
from dd_lightning.syncer.best import best_file
from dd_lightning.syncer.folder import list_checkpoints
from dd_lightning.syncer.opening import open_run
from dd_lightning.syncer.parts import (
    NEWEST,
    Choice,
    find_checkpoint,
)
from dd_lightning.syncer.result import read_result
from dd_lightning.theta import (
    SyncerCheckpoint,
    parameters_sha256,
    put_together,
    read_checkpoint,
    read_whole,
)

TIED = (
    "Tied weights ({names}) are stored under each name, as `load_state_dict` needs.\n"
    "For `safetensors.torch.load_model`, export with --tied-once."
)
LEFT_BY = (
    "{out}: {count} tensors of the model that `fit` has left at learner {learner}, which has "
    "trained most. --merged gives the merged weights."
)
_NEEDED = (
    "--format is 'lightning', which needs what only the module knows. Give --learner FILE, a "
    "checkpoint that a learner's Trainer wrote; or --module your_package.YourModule, if it is "
    "built without arguments; or --format safetensors or state_dict, which need neither."
)


def _doubts(core: Mapping[str, Any]) -> list[str]:
    """Return warnings, where the model looks ruined or its fragments are not of one step."""
    said = [f"{ruined}."] if (ruined := core["loss_watch"]["ruined"]) else []
    return said + [f"the checkpoint is not of one step: {flaw}." for flaw in flaws(core)]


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


def _task_of(folder: Path, given: str | None) -> dict[str, Any]:
    """Return the settings `task`, with the `seed`, of the run that --run names or else this one."""
    values = open_run(folder if given is None else local_path("--run", given)).settings
    if given is not None and not values:
        raise SettingError(
            f"--run is {given!r}, which has no config.yaml; allowed: the folder of a run of "
            "`dd-lightning launch`."
        )
    return {**(values.get("task") or {}), "seed": values.get("seed")}


def _write(arguments: argparse.Namespace, state: TrainedState, source: Source, out: Path) -> int:
    """Write the export, and return how many tensors the model has. Raises ValueError."""
    form, prefix, module = arguments.format, _prefix(arguments), source.module
    unplaced: dict[str, Tensor] = {}
    if module is not None:
        unplaced = state.into_module(module)
        state.hide_missing(module)
    if form not in (*FOLDERS, "lightning"):
        return _write_tensors(arguments, state, source, unplaced, out)
    inside = [name for name in unplaced if name.startswith(prefix)]
    state.leave_out(inside, "a new module lacks them", "--format state_dict has them")
    if form == "lightning":
        checkpoint = source.checkpoint if module is None else lightning_checkpoint(module)
        if checkpoint is None:
            raise SettingError(_NEEDED)
        state.require()
        save_torch(checkpoint, out)
        return len(checkpoint["state_dict"])
    if module is None:
        save_as_described(state, out, form, prefix)
        return len(state.tensors)
    count = len(module.state_dict())
    save_from_module(module, state, out, form, prefix)
    return count


def _write_tensors(
    arguments: argparse.Namespace,
    state: TrainedState,
    source: Source,
    unplaced: Mapping[str, Tensor],
    out: Path,
) -> int:
    form, prefix, module = arguments.format, _prefix(arguments), source.module
    if module is None:
        tensors = state.alone() if source.checkpoint is None else source.checkpoint["state_dict"]
    elif hasattr(module, "export_state_dict") and not prefix and not state.missing:
        tensors = {**module.export_state_dict(), **unplaced}
    else:
        tensors = {**module.state_dict(), **unplaced}
    state.require(prefix, f"{GIVE_LEARNER}, or --format hf" if state.described else GIVE_LEARNER)
    tensors = without_prefix(tensors, prefix, state) if prefix else dict(tensors)
    others = {name for name, value in tensors.items() if not isinstance(value, Tensor)}
    repeated = repeated_names({name: tensors[name] for name in tensors if name not in others})
    if arguments.tied_once:
        for name in repeated:
            del tensors[name]
    if form == "state_dict":
        save_torch(tensors, out)
        return len(tensors)
    state.leave_out(others, "safetensors holds only tensors", "--format state_dict has them")
    tensors = {name: value for name, value in tensors.items() if name not in others}
    save_safetensors(tensors, out)
    if repeated and not arguments.tied_once and not arguments.json:
        print(TIED.format(names=some_names(repeated, 3)))
    return len(tensors)


def _prefix(arguments: argparse.Namespace) -> str:
    name = arguments.strip_prefix.rstrip(".")
    return f"{name}." if name else ""


def _texts(settings: Any) -> Iterator[str]:
    """Yield the texts among nested settings or a script's arguments, any of which may be a path."""
    if isinstance(settings, str):
        yield settings.rpartition("=")[2].removeprefix("local-dir:")
    elif isinstance(settings, dict | list):
        for value in settings.values() if isinstance(settings, dict) else settings:
            yield from _texts(value)


def _read_chosen(run: Path, arguments: argparse.Namespace) -> tuple[SyncerCheckpoint, list[str]]:
    """Return the weights of the chosen checkpoint, and warnings about that choice."""
    choice = Choice(arguments.step, arguments.cut, allows_mixed=arguments.allow_mixed)
    if arguments.best and choice != NEWEST:
        raise SettingError("--best chooses the checkpoint; give no --cut, --step or --allow-mixed.")
    if choice.step is not None and (choice.cut is not None or not run.is_dir()):
        raise SettingError("--step needs the run's folder, and no --cut.")
    if choice.cut is not None and not run.is_dir():
        raise SettingError(f"run is {str(run)!r}; allowed with --cut: the run's folder.")
    said: list[str] = []
    if arguments.best:
        file, said = best_file(run)
        whole = load_whole(file, names=[file.name])
    elif run.is_dir():
        is_syncers_own = not (run / "syncer").is_dir() and list_checkpoints(run)
        whole = find_checkpoint(run, choice) if is_syncers_own else open_run(run).checkpoint(choice)
    else:
        return put_together([read_checkpoint(run)]), []
    return read_whole(whole), said + whole.doubts


def _take_result(
    state: TrainedState, theta: SyncerCheckpoint, arguments: argparse.Namespace
) -> str | None:
    """Put in the model that `fit` has left, if that is not the merged one, and name its learner."""
    is_chosen = arguments.best or arguments.step is not None or arguments.cut is not None
    if is_chosen or arguments.merged:
        return None
    if (result := read_result(theta.path.parent, theta.state["core"])) is None:
        return None
    learner, records, values = result
    state.take_result(records, values)
    return learner


def main(argv: list[str]) -> int:
    """Export, and print what was written."""
    arguments = make_parser().parse_args(argv)
    if _prefix(arguments) and arguments.format == "lightning":
        raise SettingError("--strip-prefix needs --format safetensors, state_dict or hf.")
    if arguments.tied_once and arguments.format not in ("safetensors", "state_dict"):
        raise SettingError("--tied-once needs --format safetensors or state_dict.")
    run = local_path("run", arguments.run)
    out = arguments.out and local_path("--out", arguments.out)
    theta, warnings = _read_chosen(run, arguments)
    state = TrainedState.of(theta)
    left_by = _take_result(state, theta, arguments)
    state.allows_partial = arguments.allow_partial
    state.warnings += warnings + _doubts(theta.state["core"])
    file, form, step = theta.path, arguments.format, theta.state["core"]["progress"]
    if arguments.step not in (None, step):
        state.warnings.append(
            f"the model is of step {step}, the newest that is saved up to --step {arguments.step}."
        )
    if out and out.suffix == SUFFIXES["safetensors"] and form != "safetensors":
        state.warnings.append(
            f"--out ends in {out.suffix}, but --format is {form!r}; give --format safetensors."
        )
    is_in_history = arguments.cut is None and not arguments.best
    beside = file.parent if is_in_history else run
    folder = file.absolute().parent.parent if is_in_history else run
    task = _task_of(folder, arguments.folder)
    learner = arguments.learner and local_path("--learner", arguments.learner)
    bases = [(model.get("base") or model).get("source") for model in state.described.values()]
    inputs = [*_texts([task, bases]), file, *([learner] if learner else [])]
    if out:
        check_place(out, folder, inputs)
    else:
        out = beside / f"{file.stem}{DEFAULT_MARK}{SUFFIXES.get(form, f'-{form}')}"
    sys.path.append(os.getcwd())  # the project's own modules, as for `python -m`
    source = find_source(arguments, state, task, theta.state)
    with exporting(out, is_folder=form in FOLDERS) as partial:
        count = _write(arguments, state, source, partial)
    for sentence in state.warnings:
        print(f"warning: {sentence}", file=sys.stderr)
    written = {
        "checkpoint": str(file),
        "step": step,
        "learner": left_by,
        "out": str(out),
        "format": form,
        "tensors": count,
        "parameters_sha256": parameters_sha256(theta.parameters),
        "warnings": state.warnings,
    }
    if arguments.json:
        print(json.dumps(written, indent=1))
    elif left_by is not None:
        print(LEFT_BY.format(out=out, count=count, learner=left_by))
    else:
        print(f"{out}: {written['tensors']} tensors from {written['checkpoint']}")
    return 0
