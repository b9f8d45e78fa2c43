"""A script that trains twice: does the second training go on with the model of the first?

A learner takes over the run's global weights before its first step. That is right for the model
that it has just trained, and would silently replace any other (the next fold, trial or stage).
"""

from __future__ import annotations

import weakref
from collections.abc import Mapping
from dataclasses import dataclass, field

import torch
from torch import Tensor, nn

from dd_lightning.algorithm import canonical_name
from dd_lightning.learner.options import Identity
from dd_lightning.learner.state.sample import rounded_sample, spread
from dd_lightning.protocol import Welcome

TENSORS = 16  # that are compared
NEW_MODEL = (
    "learner {learner!r} has finished a training in run {run}, and now begins another with other "
    "weights, which the run's would replace: give each model (fold, trial, stage) a run of its "
    "own, or go on with the weights as the first training left them, or from its checkpoint."
)


@dataclass(slots=True)
class Finished:
    """Samples of the weights with which an earlier training in this process ended."""

    welcome: Welcome
    module: weakref.ref[nn.Module]
    samples: list[Mapping[str, Tensor]] = field(default_factory=list)

    def add(self, module: nn.Module) -> None:
        """Remember a sample of the module's weights as a result of the finished training."""
        trained = [(n, p) for n, p in module.named_parameters() if p.requires_grad]
        chosen = spread(trained, TENSORS)
        self.samples.append({canonical_name(name): rounded_sample(one) for name, one in chosen})

    def has_left(self, module: nn.Module) -> bool:
        """Return whether the module holds weights with which this training ended."""
        own = {canonical_name(name): one for name, one in module.named_parameters()}
        return not self.samples or any(
            all(
                name in own and torch.equal(rounded_sample(own[name]), was)
                for name, was in one.items()
            )
            for one in self.samples
        )

    def is_before(self, welcome: Welcome) -> bool:
        """Return whether the finished training was part of the run that sent this welcome.

        The answer is False if the syncer was resumed since, because a resumed run may get new
        modules.
        """
        own = self.welcome
        is_same = (own.run_id, own.epoch) == (welcome.run_id, welcome.epoch)
        return is_same and own.generation < welcome.generation


FINISHED: dict[Identity, Finished] = {}  # the last of each learner of this process
