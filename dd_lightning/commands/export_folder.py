"""Exports that are folders of another library: `--format hf` and `--format open_clip`."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any

from torch import Tensor

from dd_lightning.commands.export_adapter import save_adapter
from dd_lightning.commands.export_state import TrainedState
from dd_lightning.errors import SettingError
from dd_lightning.hub_models.pretrained import describe, dtype_in, find_pretrained, rebuild
from dd_lightning.hub_models.pretrained_files import ModelFiles

ALL_TENSORS = "--format safetensors has them"
NO_TOKENIZER = (
    "the folder has no tokenizer or processor (and of a sentence model no pooling), since no "
    "learner has sent one: load yours from where it is. Learners send what they are "
    "given as tokenizer=..., or as the Trainer's processing_class."
)


def save_from_module(module: Any, state: TrainedState, out: Path, form: str, prefix: str) -> None:
    """Export a module that holds the trained weights. Its own `export_FORMAT(folder)` is used if it
    has one. Otherwise its Hugging Face model is saved, with the tokenizer or processor.

    Raises:
        ValueError: it has neither, or the model is incomplete.
    """
    if not prefix and hasattr(module, f"export_{form}"):
        state.require_all()
        getattr(module, f"export_{form}")(out)
        return
    files = ModelFiles(state.files)
    if files.folders:
        state.take(module.state_dict(), from_learner=False)
        save_as_described(state, out, form, prefix)
        return
    models = find_pretrained(module)
    chosen = _choose(models, state, form, prefix)
    model = models[chosen]
    if state.described.get(chosen, {}).get("adapters"):
        state.take(module.state_dict(), from_learner=False)
        save_adapter(state.described[chosen], state.below(chosen), _rows(files, chosen), out)
    else:
        state.require_all(chosen)
        model.save_pretrained(out)
    held = (getattr(module, name, None) for name in ("tokenizer", "processor"))
    savers: list[Any] = [attribute for attribute in held if hasattr(attribute, "save_pretrained")]
    for saver in savers:
        saver.save_pretrained(out)
    if not savers:
        _write_files(files, state, describe(model), out)


def save_as_described(state: TrainedState, out: Path, form: str, prefix: str) -> None:
    """Export without the user's module, by building the model from the learners' description.

    Raises:
        ValueError: the run has no such model, or it cannot be built.
    """
    files = ModelFiles(state.files)
    models = state.described
    folders = files.folders
    if form == "hf" and folders and all(folder.startswith(prefix) for folder in folders):
        outside = [name for name in state.required if not name.startswith(tuple(folders))]
        _leave_outside(state, outside, prefix)
    else:
        files = ModelFiles(b"") if folders else files  # those are of the whole, not of this part
        folders = {_choose(models, state, form, prefix): "."}
    for part, folder in folders.items():
        (out / folder).mkdir(parents=True, exist_ok=True)
        if part not in models:
            _save_layer(state.below(part), out / folder)
        elif models[part].get("adapters"):
            save_adapter(models[part], state.below(part), _rows(files, part), out / folder)
        else:
            _save_model(models[part], state.below(part), out / folder)
    _write_files(files, state, models.get(next(iter(folders)), {}), out)


def _rows(files: ModelFiles, part: str) -> dict[str, Tensor]:
    return {
        name.removeprefix(part): rows for name, rows in files.rows.items() if name.startswith(part)
    }


def _save_model(described: Mapping[str, Any], state: TrainedState, out: Path) -> None:
    try:
        model = rebuild(described, from_source=bool(state.lacking))
    except OSError:
        why = f"their base model {described.get('source')!r} cannot be loaded here"
        state.missing = dict.fromkeys(state.lacking, why)
        state.require_all()
        raise
    for parameter in model.parameters():
        if parameter.is_floating_point():
            parameter.data = parameter.data.to(dtype_in(described))
    unplaced = state.into_module(model)
    state.require_all()
    state.leave_out(unplaced, f"{described['class']} has no such tensors", ALL_TENSORS)
    state.hide_missing(model)
    model.save_pretrained(out)


def _save_layer(state: TrainedState, out: Path) -> None:
    """Save the weights of a layer of sentence-transformers, such as `Dense`."""
    from safetensors.torch import save_file

    tensors = {name: tensor.clone() for name, tensor in state.alone().items()}
    state.require_all()
    save_file(tensors, out / "model.safetensors")


def _write_files(
    files: ModelFiles, state: TrainedState, described: Mapping[str, Any], out: Path
) -> None:
    state.warn(files.left_out, "left out, since such files do not travel; copy them from a learner")
    has_written = files.write(out)
    needs_tokenizer = (described.get("base") or described).get("library") != "diffusers"
    if needs_tokenizer and not has_written:
        state.warnings.append(NO_TOKENIZER)


def _choose(prefixes: Collection[str], state: TrainedState, form: str, given: str) -> str:
    """Return the prefix of the model to export: the given one, or else the only trained one."""
    if form != "hf":
        raise SettingError(
            f"--format is {form!r}, which needs a module with a method export_{form}(folder), as "
            "task=clip has; give --module, or use --format safetensors."
        )
    if not prefixes:
        raise SettingError(
            "--format is 'hf', but no model of transformers, peft or diffusers is known of this "
            "run; give --module your_package.YourModule if it holds one, or use --format "
            "safetensors, with --strip-prefix if the names begin with an attribute's."
        )
    trained = [
        prefix for prefix in prefixes if any(name.startswith(prefix) for name in state.required)
    ]
    choices = [given] if given else trained or list(prefixes)
    if len(choices) != 1 or choices[0] not in prefixes:
        raise SettingError(
            f"--strip-prefix is {given!r}; allowed with --format hf, to say which model is meant: "
            f"{' | '.join(repr(prefix) for prefix in sorted(prefixes))}."
        )
    outside = [name for name in state.required if not name.startswith(choices[0])]
    _leave_outside(state, outside, given)
    return choices[0]


def _leave_outside(state: TrainedState, names: list[str], given: str) -> None:
    """Leave out trained tensors beside the model, if the user has asked for a part."""
    if given:
        state.warn(names, f"trained, but left out, since they are not below {given!r}")
    else:
        state.leave_out(names, "they were trained outside the Hugging Face model", ALL_TENSORS)
