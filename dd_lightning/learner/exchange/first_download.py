"""Loads the global weights before a learner's first step, and notices what they replace."""

from __future__ import annotations

from collections.abc import Sequence

from torch import Tensor, nn
from torch.optim import Optimizer

from dd_lightning.learner.checks.first_weights import replacement_remark, sample_weights
from dd_lightning.learner.checks.guard import guarded
from dd_lightning.learner.group_session import Session
from dd_lightning.protocol.messages import Remark, Welcome

SUBJECT = "the first weights"


def load_weights(
    session: Session, module: nn.Module, optimizers: Sequence[Optimizer], is_resumed: bool
) -> Remark | None:
    """Take over the global weights. Return a remark if the run's first ones replace others."""
    own: dict[str, Tensor] = {}
    if session.syncers and not is_resumed:
        own = guarded(SUBJECT, own, sample_weights, module)
    session.load(optimizers)
    fragments = (fragment for syncer in session.syncers for fragment in syncer.core.fragments)
    if not own or any(fragment.version[1] for fragment in fragments):
        return None  # after a merge, all weights differ
    loaded: dict[str, Tensor] = guarded(SUBJECT, {}, sample_weights, module)
    return guarded(SUBJECT, None, replacement_remark, own, loaded)


def origin_of_weights(welcome: Welcome) -> str:
    """Return whose weights a learner with this welcome begins with, for its announcement."""
    if welcome.send_initial:
        return "its own, which it offers as the run's first"
    return "the run's global ones" if welcome.initialized else "the first learner's"
