"""`dd-lightning export`: finds a run's checkpoint, and writes its global model."""

from __future__ import annotations

import argparse
import json
import os
import sys
from collections.abc import Iterator, Mapping, Sequence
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
from dd_lightning.commands.export_sources import Source, find_source, read_task
from dd_lightning.commands.export_state import GIVE_LEARNER, TrainedState
from dd_lightning.errors import SettingError, some_names
from dd_lightning.files import local_path
from dd_lightning.protocol.saving.saved_steps import flaws, step_of
from dd_lightning.syncer.best import best_files
from dd_lightning.syncer.checkpoints import cut_file, read_manifest
from dd_lightning.syncer.folder import list_checkpoints
from dd_lightning.syncer.history import read_history
from dd_lightning.syncer.parts import common_files, sound_checkpoint, syncer_folders
from dd_lightning.syncer.shards.older_runs import disagreements, is_older
from dd_lightning.theta import (
    SyncerCheckpoint,
    parameters_sha256,
    put_together,
    read_checkpoint,
)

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
    if not (run / "syncer").is_dir() and step is None and list_checkpoints(run):
        return [sound_checkpoint(run)]  # it is the run's `syncer/` itself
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
    return sound_checkpoint(folder, step)


def doubts(parts: Sequence[SyncerCheckpoint]) -> list[str]:
    """Warnings, where the model looks ruined or its parts do not hold the same training."""
    ruined = parts[0].state.get("core", {}).get("loss_watch", {}).get("ruined")
    said = [f"{ruined}."] if ruined else []
    found = {one for part in parts for one in flaws(part.state.get("core", {}))}
    said += [f"the checkpoint is not of one step: {one}." for one in sorted(found)]
    if len(parts) == 1:
        return said
    return said + disagreements([part.state["core"] for part in parts])


def _passed_over(parts: Sequence[SyncerCheckpoint]) -> list[str]:
    """Return a warning if a syncer before 0.9.0 has a newer checkpoint than the common one."""
    newest = [read_history(part.path.parent)[0] for part in parts]
    if [one.file for one in newest] == [part.path.name for part in parts]:
        return []
    return [
        f"the model is of step {step_of(parts[0].state['core'])}, the newest that all syncers "
        f"have saved; their own newest are of the steps {[one.step for one in newest]}."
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
    others = [name for name, value in tensors.items() if not isinstance(value, Tensor)]
    repeated = repeated_names({name: tensors[name] for name in tensors if name not in others})
    if arguments.tied_once:
        tensors = {name: value for name, value in tensors.items() if name not in repeated}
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


def _chosen_files(run: Path, arguments: argparse.Namespace) -> tuple[list[Path], list[str]]:
    """Return the checkpoint's parts, and warnings about that choice."""
    if not arguments.best:
        return find_checkpoints(run, arguments.cut, arguments.step, arguments.allow_mixed), []
    if arguments.cut is not None or arguments.step is not None or arguments.allow_mixed:
        raise SettingError("--best chooses the checkpoint; give no --cut, --step or --allow-mixed.")
    return best_files(run)


def main(argv: list[str]) -> int:
    """Export, and print what was written."""
    arguments = make_parser().parse_args(argv)
    if _prefix(arguments) and arguments.format == "lightning":
        raise SettingError("--strip-prefix needs --format safetensors, state_dict or hf.")
    if arguments.tied_once and arguments.format not in ("safetensors", "state_dict"):
        raise SettingError("--tied-once needs --format safetensors or state_dict.")
    run, config = local_path("run", arguments.run), _find_config(arguments)
    out = arguments.out and local_path("--out", arguments.out)
    files, warnings = _chosen_files(run, arguments)
    parts = [read_checkpoint(file) for file in files]
    theta = put_together(parts)
    state = TrainedState.of(theta)
    state.allows_partial = arguments.allow_partial
    state.warnings += warnings + doubts(parts)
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
    beside = file.parent if is_in_history else run
    folder = file.absolute().parent.parent if is_in_history else run
    config = config or folder / "config.yaml"
    learner = arguments.learner and local_path("--learner", arguments.learner)
    bases = [(model.get("base") or model).get("source") for model in state.described.values()]
    inputs = [*_texts([read_task(config), bases]), *files, *([learner] if learner else [])]
    if out:
        check_place(out, folder, inputs)
    else:
        out = beside / f"{file.stem}{DEFAULT_MARK}{SUFFIXES.get(form, f'-{form}')}"
    sys.path.append(os.getcwd())  # the project's own modules, as for `python -m`
    source = find_source(arguments, state, config, theta.state)
    with exporting(out, is_folder=form in FOLDERS) as partial:
        count = _write(arguments, state, source, partial)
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
