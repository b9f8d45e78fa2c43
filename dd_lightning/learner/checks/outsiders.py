"""Notices parameters that the optimizer trains although they are not in the model."""

from __future__ import annotations

from dd_lightning.errors import some_names
from dd_lightning.learner.checks.base import Check, Training
from dd_lightning.learner.state.entries import stepped_outside


class Outsiders(Check):
    """Warns at the start if the optimizer trains parameters that are not in the model."""

    subject = "the optimizer's parameters"

    def __init__(self, training: Training) -> None:
        if outside := stepped_outside(training.optimizers, training.module):
            shapes = some_names(str(list(parameter.shape)) for parameter in outside)
            training.warn(
                f"the optimizer trains parameters that are not in the model (shapes: {shapes}), so "
                "they are neither merged nor exported: make them part of it, as a submodule or in "
                "an nn.ModuleList with it"
            )
