"""What `dd-lightning estimate` learns from a task's module: its tensors and the cost of a step."""

from __future__ import annotations

import logging
import math
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from dd_lightning.lab.simulate.estimate_defaults import BATCH_TOKENS
from dd_lightning.lab.simulate.estimate_plan import Workload
from dd_lightning.protocol.messages import TensorInfo
from dd_lightning.settings.nested import value_at

BATCH = ("task.data.batch_size", "task.data.sequence_length", "trainer.accumulate_grad_batches")
FLOP_A_TOKEN = 6  # of a dense language model, for each parameter, forward and backward
UNCOUNTED = (
    "The operations of {} cannot be counted, so the plan assumes a dense language model, with "
    f"{FLOP_A_TOKEN} for each trained parameter and token. Convolutions and frozen layers take "
    "far more: for those, give each site's measured step_s."
)


def trained_tensors(values: Mapping[str, Any]) -> list[TensorInfo]:
    """Return the tensors that the task trains. Only these travel."""
    from dd_lightning.algorithm import head_names  # imports torch
    from dd_lightning.algorithm.fragments import embedding_names

    module = _shapes(values)
    kinds = dict.fromkeys(head_names(module), "head")
    kinds |= dict.fromkeys(embedding_names(module), "embedding")
    return [
        TensorInfo(name, tuple(parameter.shape), kinds.get(name, "parameter"))
        for name, parameter in module.named_parameters()
        if parameter.requires_grad
    ]


def frozen_parameters(values: Mapping[str, Any]) -> int:
    """Count the parameters that the task holds but does not train."""
    return _frozen(_shapes(values))


def _frozen(module: Any) -> int:
    return sum(
        parameter.numel() for parameter in module.parameters() if not parameter.requires_grad
    )


class Workloads:
    """Gives the workload of a site's settings, and counts equal settings only once.

    Args:
        values: the run's settings.
        parameters: of a dense language model that is assumed in place of the task's module.
        tokens: of one GPU in a step, at a site that keeps the run's batch. None: the task's.
    """

    def __init__(
        self, values: Mapping[str, Any], parameters: float | None, tokens: float | None
    ) -> None:
        self._parameters = parameters
        self._batch = _batch_of(values)
        self._tokens = tokens or (BATCH_TOKENS if parameters else None)
        self._counted: dict[str, Workload] = {}

    def of(self, own: Mapping[str, Any]) -> Workload:
        """Return the workload for `own`, the run's settings with one site's overrides."""
        if self._parameters:
            caveat = "The model counts as a dense language model. Name your task to count its own."
            workload = Workload(None, FLOP_A_TOKEN * self._parameters, caveat=caveat)
        else:
            key = repr([own["task"], _batch_of(own)])
            if key not in self._counted:
                self._counted[key] = _count(own)
            workload = self._counted[key]
        if self._tokens is None:
            return workload
        return replace(workload, tokens=self._tokens * _batch_of(own) / self._batch)


def _count(values: Mapping[str, Any]) -> Workload:
    """Count the FLOPs and activations of a batch, or else assume a dense language model."""
    from dd_lightning.tasks.models.cost import count_batch  # imports torch

    module = _shapes(values)
    data = values["task"]["data"]
    frozen = _frozen(module)
    trained = sum(tensor.numel() for tensor in module.parameters()) - frozen
    tokens = _batch_of(values) if "sequence_length" in data else None
    dense = Workload(tokens, FLOP_A_TOKEN * trained, frozen)
    if not hasattr(module, "example_pass"):
        return replace(dense, caveat=UNCOUNTED.format(type(module).__name__))
    logging.disable(logging.ERROR)  # torch logs a traceback before it raises
    try:
        cost = count_batch(module, data)
    except Exception as error:  # its work depends on values
        return replace(dense, caveat=UNCOUNTED.format(f"{type(module).__name__} ({error!r:.200})"))
    finally:
        logging.disable(logging.NOTSET)
    return Workload(
        cost.tokens * (values["trainer"].get("accumulate_grad_batches") or 1),
        cost.flops / cost.tokens,
        frozen,
        cost.activation_bytes,
        cost.recomputed_flops / cost.flops,
        getattr(module, "plan_caveat", ""),
    )


def _shapes(values: Mapping[str, Any]) -> Any:
    """Build the task's module, on the meta device if it supports that."""
    from dd_lightning.experiment.training.task import build_module

    module = build_module(values)
    getattr(module, "configure_shapes", module.configure_model)()  # where layers are made late
    return module


def _batch_of(values: Mapping[str, Any]) -> float:
    """Return the tokens of one rank's step, as far as the task's settings tell them."""
    factors = (value_at(values, key) for key in BATCH)
    return math.prod(factor for factor in factors if isinstance(factor, int | float) and factor > 0)
