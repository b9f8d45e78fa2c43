"""Averages the trained parameters that the learners' script has set itself, such as an EMA."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

import torch
from torch import nn
from torch.optim import Optimizer

from dd_lightning.algorithm import weighted_average
from dd_lightning.algorithm.fragments import split_name
from dd_lightning.algorithm.sums import Source, as_source, computed
from dd_lightning.protocol.messages import Contribution
from dd_lightning.protocol.model.fates import SET_BY_SCRIPT
from dd_lightning.syncer.candidates import Candidate


def set_by_script(contributions: Iterable[Contribution], parts: Iterable[str]) -> set[str]:
    """Return those of these parameters or rows that any upload exempts from the outer step."""
    records = (record for sent in contributions for record in sent.header.payload.extra)
    names = {record.name for record in records if record.why in SET_BY_SCRIPT}
    return {part for part in parts if split_name(part)[0] in names} if names else set()


@torch.no_grad()
def average_in_place(
    parameters: Mapping[str, nn.Parameter], candidates: Sequence[Candidate], optimizer: Optimizer
) -> dict[str, Source]:
    """Move the parameters by the candidates' average, and return gradients that leave them so."""
    weights = [candidate.contribution.weight for candidate in candidates]
    for name, parameter in parameters.items():
        moves = [computed(candidate.moves[name]) for candidate in candidates]
        parameter.sub_(weighted_average(moves, weights))
        optimizer.state.pop(parameter, None)  # an absent momentum is one of zeros
    return {name: as_source(torch.zeros_like(weight)) for name, weight in parameters.items()}
