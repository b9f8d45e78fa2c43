"""`export --format hf` of a model with adapters: peft writes them, with embeddings if need be."""

from __future__ import annotations

import functools
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from dd_lightning.commands.export_state import TrainedState
from dd_lightning.hub_models.pretrained import dtype_in, rebuild
from dd_lightning.hub_models.pretrained_files import embeddings_of, former_vocabulary
from dd_lightning.protocol import Fate
from dd_lightning.transport import digest_of, digest_text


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
            state.warn(
                lacking,
                "the adapter lacks its embeddings, since the run does not store these whole and "
                f"they cannot be made of the base model {model.name_or_path!r} here; export where "
                "that model is, or save the model at a learner",
            )
    unplaced = state.into_module(model, is_partial=True)
    state.warn(unplaced, f"left out, since {described['class']} has no such tensors")
    for name, parameter in model.named_parameters():
        if name in state.required:
            parameter.data = parameter.data.to(dtype_in(described))
    wrapper.save_pretrained(out, save_embedding_layers=saves_embeddings)


def _complete(
    state: TrainedState,
    base: Any,
    embeddings: Mapping[str, tuple[str, Tensor]],
    rows: Mapping[str, Tensor],
) -> None:
    """Add the base model's frozen embeddings, if their digests match those of the learners."""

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
        if whole is not None and digest_text(digest_of(whole)) == state.records[name].digest:
            tied = [
                other
                for other, record in state.records.items()
                if (record.fate, record.same_as) == (Fate.TIED, name)
            ]
            state.tensors |= dict.fromkeys([name, *tied], whole)
