"""Exports that are folders of another library: `--format hf` and `--format open_clip`."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any

from torch import Tensor

from dd_lightning.algorithm import canonical_name
from dd_lightning.commands.export_adapter import save_adapter
from dd_lightning.commands.export_state import TrainedState
from dd_lightning.errors import SettingError
from dd_lightning.hub_models.pretrained import describe, dtype_in, find_pretrained, rebuild
from dd_lightning.hub_models.pretrained_files import ModelFiles

NO_TOKENIZER = (
    "the folder has no tokenizer or processor (and of a sentence model no pooling), since no "
    "learner has sent one: save yours into it with `save_pretrained`. Learners send what they are "
    "given as tokenizer=..., or as the Trainer's processing_class."
)


def save_from_module(module: Any, state: TrainedState, out: Path, form: str, prefix: str) -> None:
    """Export a module that holds the trained weights. Its own `export_FORMAT(folder)` is used if it
    has one. Otherwise its Hugging Face model is saved, with the tokenizer or processor.

    Raises:
        ValueError: it has neither.
    """
    if not prefix and hasattr(module, f"export_{form}"):
        out.mkdir(parents=True, exist_ok=True)
        getattr(module, f"export_{form}")(out)
        return
    files = ModelFiles(state.files)
    if files.folders:
        own = {canonical_name(name): tensor for name, tensor in module.state_dict().items()}
        save_as_described(state, own, out, form, prefix)
        return
    models = find_pretrained(module)
    model = models[_choose(models, state, form, prefix)]
    model.save_pretrained(out)
    held = (getattr(module, name, None) for name in ("tokenizer", "processor"))
    savers: list[Any] = [attribute for attribute in held if hasattr(attribute, "save_pretrained")]
    for saver in savers:
        saver.save_pretrained(out)
    if not savers:
        _write_files(files, state, describe(model), out)


def save_as_described(
    state: TrainedState, learners: Mapping[str, Tensor], out: Path, form: str, prefix: str
) -> None:
    """Export without the user's module, by building the model from the learners' description.

    Args:
        learners: a learner's `state_dict` with the global weights in it, if one was given.

    Raises:
        ValueError: the run has no such model, or it cannot be built.
    """
    files = ModelFiles(state.files)
    models = state.described
    folders = files.folders
    if form == "hf" and folders and all(folder.startswith(prefix) for folder in folders):
        outside = [name for name in state.required if not name.startswith(tuple(folders))]
        state.warn(outside, "trained, but left out, since the model does not save them")
    else:
        files = ModelFiles(b"") if folders else files  # those are of the whole, not of this part
        folders = {_choose(models, state, form, prefix): "."}
    state.tensors |= learners
    for part, folder in folders.items():
        (out / folder).mkdir(parents=True, exist_ok=True)
        rows = {
            name.removeprefix(part): added
            for name, added in files.rows.items()
            if name.startswith(part)
        }
        if part not in models:
            _save_layer(state.below(part), out / folder)
        elif models[part].get("adapters"):
            save_adapter(models[part], state.below(part), rows, out / folder)
        else:
            _save_model(models[part], state.below(part), out / folder)
    _write_files(files, state, models.get(next(iter(folders)), {}), out)


def _save_model(described: Mapping[str, Any], state: TrainedState, out: Path) -> None:
    try:
        model = rebuild(described, from_source=bool(state.lacking - state.tensors.keys()))
    except OSError as error:
        raise SettingError(
            f"the frozen part of the model is in {described.get('source')!r}, which cannot be "
            "loaded here; export where it can, or give --learner FILE, a learner's checkpoint."
        ) from error
    for parameter in model.parameters():
        if parameter.is_floating_point():
            parameter.data = parameter.data.to(dtype_in(described))
    unplaced = state.into_module(model)
    state.warn(unplaced, f"left out, since {described['class']} has no such tensors")
    model.save_pretrained(out)


def _save_layer(state: TrainedState, out: Path) -> None:
    """Save the weights of a layer of sentence-transformers, such as `Dense`."""
    from safetensors.torch import save_file

    tensors = {name: tensor.clone() for name, tensor in state.alone().items()}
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
    """Return the prefix of the model to export: the given one, or else the only trained one.

    Trained tensors outside that model get a warning.
    """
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
    state.warn(outside, f"trained, but left out, since they are not below {choices[0]!r}")
    return choices[0]
