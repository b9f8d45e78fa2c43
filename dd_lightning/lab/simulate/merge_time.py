"""How long a merge takes on this machine, for `estimate --measure`: some are really done.

Processors differ by half in this, and nothing else in an estimate depends on them so much.
"""

from __future__ import annotations

import dataclasses
import math
import tempfile
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from statistics import median

import torch
from msgspec.structs import replace
from torch import Tensor

from dd_lightning.algorithm.sums import PIECE
from dd_lightning.protocol.actions import Merge
from dd_lightning.protocol.config import SyncerConfig
from dd_lightning.protocol.layout import Layout, build_layout
from dd_lightning.protocol.messages import Contribution, ContributionHeader, TensorInfo
from dd_lightning.syncer.module import Merged, Merger, RoundStream, SyncerModule, Theta
from dd_lightning.syncer.run import make_trainer
from dd_lightning.transport.payload import PayloadCodec
from dd_lightning.transport.versions import Published

MOST_ELEMENTS = 1 << 24  # of a fragment that is merged; a larger one takes so many times longer
SAMPLES = 6  # fragments, merged in turns as in a run
CYCLES = 5  # the first does not count: its memory is new
PAUSE_S = 0.3  # before each merge: in a run the processor comes to it from idling
IN_A_RUN = 1.1  # so much longer did merges take in real runs, beside their other threads
_HEADER = ContributionHeader(
    generation=1, epoch=1, round=1, fragment=0, step=1, steps=1, tokens=1, odometer=1, base=(1, 0)
)


def measure_merge_s(tensors: Sequence[TensorInfo], config: SyncerConfig) -> float:
    """Seconds for one fragment of a model with these trainable tensors, from all learners."""
    layout, shrunk = _sample(build_layout(tensors, config.algorithm))
    values = {one.name: torch.randn(one.shape) for one in layout.tensors}
    versions = [(1, 0)] * layout.num_fragments
    merger = Merger(Theta(layout, values), config.algorithm, versions, threads=config.threads)
    codec = PayloadCodec(layout.tensors, layout.fragments, config.algorithm.codec)
    stream, seconds = RoundStream(), []

    def put_next() -> None:
        published = merger.published[len(seconds) % layout.num_fragments]
        stream.put(_job(codec, published, values, config.learners or 1))
        time.sleep(PAUSE_S)

    def deliver(merged: Merged) -> None:
        merged.published.forget(merged.job.version)
        seconds.append(merged.result.seconds)
        if len(seconds) < CYCLES * layout.num_fragments:
            put_next()
        else:
            stream.end()

    put_next()
    with tempfile.TemporaryDirectory() as folder:
        make_trainer(Path(folder), []).fit(SyncerModule(merger, config, deliver), stream)
    return IN_A_RUN * shrunk * median(seconds[layout.num_fragments :])


def _job(codec: PayloadCodec, of: Published, noise: Mapping[str, Tensor], learners: int) -> Merge:
    """The next merge of a fragment, with contributions as they come."""
    held, (epoch, number) = of.values, of.version
    moved = {name: one + 0.01 * noise[name].flip(0) for name, one in held.items()}
    sent = codec.encode(Contribution(_HEADER, moved, held if codec.sends_deltas else None))
    header = replace(_HEADER, fragment=of.fragment, base=of.version, payload=sent.payload)
    contributions = []
    for learner in range(learners):
        values = codec.open(of.fragment, sent.payload, memoryview(bytearray(sent.data)))
        contributions.append(Contribution(header, values, learner=str(learner), weight=1.0))
    return Merge(epoch, number + 1, of.fragment, (epoch, number + 1), tuple(contributions), False)


def _sample(layout: Layout) -> tuple[Layout, float]:
    """Some of its fragments, and how many times smaller they were made."""
    shrunk = max(1.0, max(layout.elements()) / MOST_ELEMENTS)
    fragments = tuple(layout.fragments[:: math.ceil(layout.num_fragments / SAMPLES)])
    names, tensors = {name for names in fragments for name in names}, []
    for one in layout.tensors:
        if one.name in names:
            numel = math.prod(one.shape)
            if shrunk > 1 and numel > PIECE:
                numel = max(1, round(numel / shrunk / PIECE)) * PIECE
            tensors.append(replace(one, shape=(numel,)))
    sample = dataclasses.replace(
        layout, tensors=tuple(tensors), fragments=fragments, averaged=layout.averaged & names
    )
    elements = sum(math.prod(one.shape) for one in layout.tensors if one.name in names)
    return sample, elements / sum(sample.elements())
