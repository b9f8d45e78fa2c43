"""`export --format hf` of a model with adapters: peft writes them, with embeddings if need be."""

from __future__ import annotations

import functools
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from dd_lightning.algorithm.fragments import canonical_name
from dd_lightning.commands.export_state import GIVE_LEARNER, TrainedState
from dd_lightning.hub_models.pretrained import dtype_in, rebuild
from dd_lightning.hub_models.pretrained_files import embeddings_of, former_vocabulary

WHOLE = "--format safetensors with --learner FILE gives the whole model"


def save_adapter(
    described: Mapping[str, Any], state: TrainedState, rows: Mapping[str, Tensor], out: Path
) -> None:
    """Save the adapter, with the embeddings if they were resized or trained.

    Args:
        state: the trained state below the model's prefix.
        rows: the last rows of resized embeddings.
    """
    wrapper = rebuild(described)
    model = wrapper if described["library"] == "peft" else wrapper.get_base_model()
    embeddings = embeddings_of(model)
    saves_embeddings = bool(rows or state.required & embeddings.keys() or former_vocabulary(model))
    if saves_embeddings:
        _complete(state, wrapper.get_base_model(), embeddings, rows)
        if lacking := embeddings.keys() - state.tensors.keys():
            saves_embeddings = False
            state.leave_out(
                lacking,
                f"the adapter needs these embeddings, and its base model {model.name_or_path!r} "
                "is not here or has other values",
                f"Export where the learners' base model is. Or: {GIVE_LEARNER}",
            )
    unplaced = state.into_module(model)
    state.leave_out(unplaced, f"{described['class']} has no such tensors", WHOLE)
    for name, parameter in model.named_parameters():
        if name in state.required:
            parameter.data = parameter.data.to(dtype_in(described))
    saved = _saved_names(wrapper, model, saves_embeddings)
    state.missing = {name: why for name, why in state.missing.items() if name in saved}
    state.require_all()
    state.leave_out(state.required - saved, "they were trained outside the adapter", WHOLE)
    wrapper.save_pretrained(out, save_embedding_layers=saves_embeddings)


def _saved_names(wrapper: Any, model: Any, saves_embeddings: bool) -> set[str]:
    """Return the names in `model` of the tensors that peft saves, under names of its own."""
    from peft import get_peft_model_state_dict

    tensors = wrapper.state_dict(keep_vars=True)
    saved = {
        id(tensor)
        for adapter in wrapper.peft_config
        for tensor in get_peft_model_state_dict(
            wrapper, tensors, adapter, save_embedding_layers=saves_embeddings
        ).values()
    }
    own = model.state_dict(keep_vars=True)
    return {canonical_name(name) for name, tensor in own.items() if id(tensor) in saved}


def _complete(
    state: TrainedState,
    base: Any,
    embeddings: Mapping[str, tuple[str, Tensor]],
    rows: Mapping[str, Tensor],
) -> None:
    """Add the base model's frozen embeddings, if their checksums match the learners'."""

    @functools.cache
    def source() -> Any:
        try:
            return type(base).from_pretrained(base.name_or_path, dtype="auto")
        except (OSError, ValueError):
            return None

    for name in embeddings.keys() - state.tensors.keys():
        method, resized = embeddings[name]
        whole = rows.get(name)
        missing = len(resized) - (0 if whole is None else len(whole))
        if missing and source() is not None:
            layer = getattr(source(), method)()  # such as `get_input_embeddings()`
            first = getattr(layer, name.rpartition(".")[2]).detach()[:missing]
            whole = first if whole is None else torch.cat([first.to(whole.dtype), whole])
        state.take({name: whole}, from_learner=False)
