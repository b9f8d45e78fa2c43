"""Exports that are folders of another library: `--format hf` and `--format open_clip`."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any

from torch import Tensor

from dd_lightning.commands.export_state import TrainedState
from dd_lightning.errors import SettingError
from dd_lightning.pretrained import find_pretrained, rebuild


def save_from_module(module: Any, state: TrainedState, out: Path, form: str, prefix: str) -> None:
    """Of a module that has the trained weights: by its own `export_FORMAT(folder)`, else the
    Hugging Face model that it holds, with its `tokenizer` or `processor`.

    Raises:
        ValueError: it has neither.
    """
    if not prefix and hasattr(module, f"export_{form}"):
        out.mkdir(parents=True, exist_ok=True)
        getattr(module, f"export_{form}")(out)
        return
    models = find_pretrained(module)
    models[_choose(models, state, form, prefix)].save_pretrained(out)
    for name in ("tokenizer", "processor"):
        if hasattr(getattr(module, name, None), "save_pretrained"):
            getattr(module, name).save_pretrained(out)


def save_as_described(
    state: TrainedState, learners: Mapping[str, Tensor], out: Path, form: str, prefix: str
) -> None:
    """Without the user's module: the model is built from the learners' description of it.

    Args:
        learners: a learner's `state_dict` with the global weights in it, if one was given.

    Raises:
        ValueError: the run has no such model, or it cannot be built.
    """
    prefix = _choose(state.described, state, form, prefix)
    described = state.described[prefix]
    state.tensors |= learners
    inner = state.below(prefix)
    is_adapter = described["library"] == "peft"
    model = rebuild(described, from_source=bool(inner.lacking - inner.tensors.keys()))
    unplaced = inner.into_module(model, is_partial=is_adapter)
    inner.warn(unplaced, f"left out, since {described['class']} has no such tensors")
    model.save_pretrained(out)


def _choose(prefixes: Collection[str], state: TrainedState, form: str, given: str) -> str:
    """The prefix of the model to export: the one that was given, or the only one that was trained.
    Warns of trained tensors outside it."""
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
    trained = [one for one in prefixes if any(name.startswith(one) for name in state.required)]
    choices = [given] if given else trained or list(prefixes)
    if len(choices) != 1 or choices[0] not in prefixes:
        raise SettingError(
            f"--strip-prefix is {given!r}; allowed with --format hf, to say which model is meant: "
            f"{' | '.join(repr(one) for one in sorted(prefixes))}."
        )
    outside = [name for name in state.required if not name.startswith(choices[0])]
    state.warn(outside, f"trained, but left out, since they are not below {choices[0]!r}")
    return choices[0]
