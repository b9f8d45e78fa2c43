"""The syncer as a LightningModule: parameters are Θ, batches are merge jobs, steps are merges.

`Merger` has the arithmetic, without Lightning, clock or socket: simulations and tests call it too.
"""

from __future__ import annotations

import math
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cache
from itertools import filterfalse
from typing import Any

import msgspec
import torch
from lightning.pytorch import LightningModule
from torch import Tensor, nn
from torch.nn.modules.module import _IncompatibleKeys
from torch.optim import Optimizer
from torch.utils.data import IterableDataset

from dd_lightning.algorithm import MergeContext, weighted_average
from dd_lightning.algorithm.bundles import (
    Bundle,
    Bundled,
    Chained,
    bundles_of,
    joined,
    packed,
    products_in,
)
from dd_lightning.algorithm.checks import MERGE_RULES, resolve
from dd_lightning.algorithm.merge import (
    MergedFragment,
    Move,
    WhitenedAverage,
    among,
    merge_buffers,
    merge_fragment,
    merges_bundles,
    spectral_vectors,
)
from dd_lightning.algorithm.merge_context import asks_for_context
from dd_lightning.algorithm.outer import (
    auto_momentum,
    build_outer_optimizer,
    measure_step,
    step_in_pieces,
)
from dd_lightning.algorithm.sums import Source, as_source, computed
from dd_lightning.crash_points import reach
from dd_lightning.protocol.actions import Merge, MergeResult, WriteCheckpoint
from dd_lightning.protocol.config import AUTO, AlgorithmConfig, SyncerConfig
from dd_lightning.protocol.defaults.merge_choice import rule_of
from dd_lightning.protocol.delivery.downloads import KEPT_CHANGES
from dd_lightning.protocol.delivery.kept_versions import KEPT_VERSIONS
from dd_lightning.protocol.layout import Layout, fragments_of
from dd_lightning.protocol.lineage import MOST_LAG
from dd_lightning.protocol.messages import Contribution, Extra, Version
from dd_lightning.protocol.safeguards.guard import Guard
from dd_lightning.stored.checkpoint import FORMAT, STATE_KEY
from dd_lightning.syncer.candidates import Candidate, screen, size_of
from dd_lightning.syncer.own_work import by_shares, fit_own_work, start_of_work
from dd_lightning.syncer.set_by_script import average_in_place, set_by_script
from dd_lightning.theta import stored_extra
from dd_lightning.transport.copies import Copies
from dd_lightning.transport.extra import merge_extra
from dd_lightning.transport.payload import PayloadCodec, Steps, encode_values
from dd_lightning.transport.versions import Published

UNKNOWN_BASE = "base"
SHRUNK = 3.0  # a re-anchor that shrinks a fragment so many times has replaced faulty weights
WAIT_S = 0.5  # bounds one wait of the training thread, so that signals are seen meanwhile
Job = Merge | WriteCheckpoint


class Theta:
    """A tree of parameters and buffers under the learners' own (canonical, dotted) names. What was
    frozen when the run began is a buffer, from its first merge on.

    Float32 masters on the CPU; keys of `root.state_dict()` are exactly the canonical names.

    `root` holds nothing of ours, so no name of a learner's module can collide with one.
    """

    def __init__(self, layout: Layout, values: Mapping[str, Tensor]) -> None:
        self.layout = layout
        self.root = nn.Module()
        self._nodes: dict[str, nn.Module] = {"": self.root}
        self.by_name: dict[str, Tensor] = {}
        """Parameters and buffers by canonical name."""
        in_fragments = {name for names in layout.fragments for name in names}
        for info in sorted(layout.tensors, key=lambda tensor: tensor.name):
            if info.name in in_fragments and info.name in values:
                value = torch.empty(info.shape, dtype=torch.float32)  # in row order, for `pieces`
                value.copy_(values[info.name].detach().reshape(info.shape))
                self._place(info.name, value, not info.is_trained)
        trained = {info.name for info in layout.tensors if info.is_trained}
        self.parameters: list[dict[str, Any]] = [
            {name: self.by_name[name] for name in names if name in trained and name in values}
            for names in layout.fragments
        ]
        """Of each fragment, in name order."""

    def fragment(self, index: int) -> dict[str, Tensor]:
        """Tensors of a fragment by name; its parameters are `nn.Parameter`, the others buffers."""
        names = self.layout.fragments[index]
        return {name: self.by_name[name] for name in names if name in self.by_name}

    def put_buffers(self, values: Mapping[str, Tensor]) -> None:
        """New values of buffers, and the first ones of what is no longer frozen."""
        for name, value in values.items():
            if name in self.by_name:
                self.by_name[name].copy_(value)
            else:
                self._place(name, value.to(torch.float32, copy=True), True)

    def _place(self, name: str, value: Tensor, is_buffer: bool) -> None:
        path, _, leaf = name.rpartition(".")
        node = self._node(path)
        if is_buffer:
            node.register_buffer(leaf, value)
        else:
            value = nn.Parameter(value)
            node.register_parameter(leaf, value)
        self.by_name[name] = value

    def _node(self, path: str) -> nn.Module:
        if path not in self._nodes:
            parent, _, name = path.rpartition(".")
            child = nn.Module()
            # assignment, not add_module: a learner's submodule may be called `half` or `type`
            setattr(self._node(parent), name, child)
            self._nodes[path] = child
        return self._nodes[path]


@dataclass(frozen=True, slots=True)
class Merged:
    """A merge that was done, and the fragment's new version for the learners."""

    job: Merge
    result: MergeResult
    published: Published
    guard: dict[int, dict[str, Any]] = field(default_factory=dict)  # for the other syncers' guards


class Merger:
    """Carries out merges on Θ: outer gradients, guard, merge rule, outer optimizer, buffers.

    Outer gradients begin at what learners hold, which is Θ but for what rounding has left out. So
    that remainder stays in Θ, and goes to the learners later.

    Bytes per element of Θ: 4 for the masters, 4 for what learners hold, and the outer optimizer's
    state (SGD: 4). Older versions come on top while some learner has them (`Published.forget`), if
    a codec sends deltas or `keep_versions()` is true (a learner's parameters are 16-bit): changes
    of half a byte under `int4`, of one under `int8`, else of two.

    Args:
        held: what learners hold of the versions, where that is known already.
        published: the same as it travels, by fragment; it is taken over without a copy.
        extra: the records of tensors outside the layout, by fragment, as a checkpoint has them.
        timer: seconds, to measure merges by.
        threads: that merge; the result is the same with any number.
        part: which of how many syncers this is. `theta` and `extra` have only its fragments.
        heard: where another thread puts what the other syncers' guards have learnt.
    """

    def __init__(
        self,
        theta: Theta,
        algorithm: AlgorithmConfig,
        versions: Sequence[Version],
        keep_versions: Callable[[], bool] = lambda: False,
        timer: Callable[[], float] = time.perf_counter,
        threads: int = 1,
        held: Mapping[str, Tensor] | None = None,
        published: Mapping[int, Published] | None = None,
        extra: Sequence[Sequence[Extra]] = (),
        part: tuple[int, int] = (0, 1),
        heard: deque[Mapping[int, Any]] | None = None,
    ) -> None:
        self.theta = theta
        self._timer = timer
        self._keep_versions = keep_versions
        self._rule = resolve("merge", algorithm.merge, MERGE_RULES)
        self.guard = Guard(algorithm.max_norm_ratio)
        self._sync_every = algorithm.sync_every
        self._algorithm = algorithm
        self._is_auto = algorithm.merge == AUTO
        self._never_waits = algorithm.wait == "never"
        self._steps_in_pieces = "_target_" not in algorithm.outer
        self._threads = threads
        self._is_one_of_several = part[1] > 1
        self._heard = deque() if heard is None else heard
        layout = theta.layout
        self._codec = PayloadCodec(layout.tensors, layout.fragments, algorithm.codec)
        self._codec.warm_up()
        self.published = dict(sorted((published or {}).items()))
        own = fragments_of(part, len(versions))
        self._bundles = {
            index: bundles_of(theta.parameters[index], layout.averaged) for index in own
        }
        for index in own:
            for bundle in self._bundles[index] if self._steps_in_pieces else ():
                packed([theta.by_name[name] for name in bundle.names])
            if index in self.published:
                continue
            version = versions[index]
            values = theta.fragment(index)
            if held is not None:
                values = {name: held[name] for name in values}
            whole, floor = encode_values(values), max(0, version[1] - MOST_LAG)
            self.published[index] = Published(self._codec, index, version, whole, floor=floor)
        for index, records in zip(own, extra, strict=False):
            self.published[index].extra = {one.name: one for one in records}

    def update_guard(self) -> None:
        """Let the guard know the other syncers' fragments too, so that the run has one guard."""
        while self._heard:
            self.guard.load_state_dict(self._heard.popleft())

    def held(self) -> dict[str, Tensor] | None:
        """What learners hold by name; None: Θ itself."""
        if not self._codec.makes_up:
            return None
        views = [published.values.views() for published in self.published.values()]
        return {name: view for of_fragment in views for name, view in of_fragment.items()}

    def merge(self, job: Merge, optimizer: Optimizer) -> Merged:
        """Do `job`; other fragments' parameters and optimizer state are not touched.

        Contributions are read twice: for their inner products, then for their weighted sum. Under
        the default outer optimizer that second pass also makes its step and the new version.

        `optimizer.step()` is called exactly once, also where it has nothing to do, so that it
        counts merges. A trial is no merge.
        """
        started = self._timer()
        self.update_guard()
        if self._is_auto and job.rule:
            self._rule = rule_of(job)
        before, theta = self.published[job.fragment], self.theta.fragment(job.fragment)
        parameters, values = self.theta.parameters[job.fragment], before.values
        unstepped = set_by_script(job.contributions, parameters)
        bundles = self._bundles_of(job, unstepped)
        everyone, rejected = self._candidates(job, bundles)
        compared = self._compare(everyone, bundles, unstepped)
        findings = screen(self.guard, job, everyone, values, self._sync_every, before.version[1])
        rejected |= {learner: one.reason for learner, one in findings.items()}
        evidence = tuple((learner, one.evidence) for learner, one in findings.items())
        if job.is_trial:
            found = tuple(sorted(rejected.items()))
            return Merged(
                job, MergeResult("", None, 0.0, rejected=found, evidence=evidence), before
            )
        candidates = [one for one in everyone if one.learner not in findings]
        weighty = [one for one in candidates if one.contribution.weight > 0]
        order = [index for index, one in enumerate(everyone) if one in weighty]
        compared = {name: among(matrix, order) for name, matrix in compared.items()}
        agreement, cosine, outer_norm, gradients = None, None, 0.0, {}
        staleness = {
            # merges between the base and this one; those undone by a restore do not count
            candidate.learner: max(0, before.version[1] - candidate.contribution.header.base[1])
            for candidate in candidates
        }
        context = MergeContext(
            name="",
            learners=tuple(candidate.learner for candidate in weighty),
            tokens=tuple(candidate.header.tokens for candidate in weighty),
            staleness=tuple(staleness[candidate.learner] for candidate in weighty),
        )
        if weighty and job.reanchor:
            self._reanchor(weighty, parameters, values)
            for parameter in () if job.keeps_momentum else parameters.values():
                optimizer.state.pop(parameter, None)  # an absent buffer is one of zeros
        elif weighty:
            apart = cache(lambda: self._measure_apart(job, everyone, bundles, unstepped))
            weighty, compared = fit_own_work(weighty, compared, job, self._algorithm, apart)
            weighty = by_shares(weighty, self._algorithm)
            merged = self._merged(weighty, compared, context, bundles, unstepped)
            averaged = {name: parameters[name] for name in unstepped}
            merged.gradients.update(average_in_place(averaged, weighty, optimizer))
            _, agreement, cosine, outer_norm = merged
            gradients = _rejoined(merged.gradients, self._bundles[job.fragment], bundles)
            if self._algorithm.outer.get("momentum") == AUTO:
                weights = [one.contribution.weight for one in weighty]
                whitened = isinstance(self._rule, WhitenedAverage)
                momentum = auto_momentum(weights, job.version[1], whitened)
                optimizer.param_groups[0]["momentum"] = momentum
        outer_step = measure_step(optimizer, parameters, _of_largest(gradients))
        steps = self._step(optimizer, parameters, gradients, context)
        if weighty:
            self.theta.put_buffers(_merged_buffers(weighty, theta, values))
        published = before
        if candidates:  # a merge that refused everyone makes no version
            theta = self.theta.fragment(job.fragment)  # with what is no longer frozen
            published = before.next(
                job.version, theta, self._most_older(), steps, self._threads, job.downloads
            )
            if job.reanchor and size_of(values) > SHRUNK * size_of(theta):
                whole = encode_values(theta)  # a rounded change would leave much of the old values
                published = replace(published, whole=whole, older=(), copies=Copies())
        if weighty:
            uploads = [one.contribution.header.payload.extra for one in weighty]
            weights = [one.contribution.weight for one in weighty]
            published.extra = merge_extra(before.extra, uploads, weights)
        reach("merge.stepped")
        self.published[job.fragment] = published
        result = MergeResult(
            digest=published.whole.payload.digest,
            agreement=agreement if len(weighty) > 1 else None,
            seconds=self._timer() - started,
            outer_norm=outer_norm,
            rejected=tuple(sorted(rejected.items())),
            staleness=tuple(staleness.items()),
            norms=tuple((one.learner, one.norm) for one in candidates),
            cosine=cosine,
            outer_step=outer_step,
            evidence=evidence,
            logged=tuple(context.means().items()),
        )
        learnt = self.guard.state_of(job.fragment) if self._is_one_of_several else {}
        return Merged(job, result, published, learnt)

    def _most_older(self) -> int:
        """How many versions before the newest may be kept."""
        if self._codec.makes_up and self._never_waits:
            return KEPT_CHANGES
        return KEPT_VERSIONS - 1 if self._codec.sends_deltas or self._keep_versions() else 0

    def _bundles_of(self, job: Merge, unstepped: set[str]) -> list[Bundle]:
        """Return the bundles in which a job's contributions are merged.

        Tensors stay apart if the rule or the codec needs that, or if their dtypes differ.
        """
        can_share = merges_bundles(self._rule) and self._codec.takes_bundles and not job.reanchor

        def is_one(contribution: Contribution, bundle: Bundle) -> bool:
            if isinstance(contribution.values, Bundled):
                return contribution.values.make(bundle) is not None
            return len(bundles_of({name: contribution.values[name] for name in bundle.names})) == 1

        found = []
        for bundle in self._bundles[job.fragment]:
            stays = can_share and unstepped.isdisjoint(bundle.names)
            stays = stays and all(is_one(sent, bundle) for sent in job.contributions)
            found += [bundle] if stays else bundle.apart()
        return sorted(found, key=lambda bundle: bundle.names[0])

    def _candidates(
        self, job: Merge, bundles: Sequence[Bundle]
    ) -> tuple[list[Candidate], dict[str, str]]:
        candidates, rejected = [], {}
        for one in job.contributions:
            unfrozen = one.header.payload.unfrozen
            moves = self._moves(job, one, bundles, unfrozen)
            if moves is None:
                rejected[one.learner] = UNKNOWN_BASE
            else:
                of_unfrozen = {name: moves.pop(name) for name in unfrozen}
                trained = self.theta.parameters[job.fragment]
                others = filterfalse(trained.__contains__, one.values)
                rest = {name: one.values[name] for name in others}
                candidates.append(Candidate(one, trained, moves, of_unfrozen, rest))
        return candidates, rejected

    def _compare(
        self, candidates: list[Candidate], bundles: Sequence[Bundle], unstepped: set[str]
    ) -> dict[str, Tensor]:
        """Inner products of all outer gradients, by bundle and parameter; sets their norms."""
        if not candidates:
            return {}
        compared = {}
        for bundle in bundles:
            moves = [one.moves[bundle.names[0]] for one in candidates]
            found = products_in(bundle, moves, self._threads, compiled=self._codec.is_compiled)
            compared[bundle.names[0]] = found
        # What the script has set may be of any size, as long as it is finite.
        squares = sum(
            matrices.sum(0).diag() * (name not in unstepped) for name, matrices in compared.items()
        )
        for index, one in enumerate(candidates):
            one.norm = math.sqrt(float(squares[index])) if compared else 0.0
        return compared

    def _measure_apart(
        self,
        job: Merge,
        candidates: list[Candidate],
        bundles: Sequence[Bundle],
        unstepped: set[str],
    ) -> None:
        apart = [lone for bundle in bundles for lone in bundle.apart()]
        if len(apart) > len(bundles):
            apart.sort(key=lambda lone: lone.names)
            again, _ = self._candidates(job, apart)
            self._compare(again, apart, unstepped)
            for candidate, measured in zip(candidates, again, strict=True):
                candidate.norm = measured.norm

    def _moves(
        self,
        job: Merge,
        contribution: Contribution,
        bundles: Sequence[Bundle],
        unfrozen: Sequence[str],
    ) -> dict[str, Move] | None:
        """v of each of these, by its first name; None: a delta whose base is not kept."""
        header, newest = contribution.header, self.published[job.fragment]
        held = newest.values
        if is_newest := header.bits or header.base == newest.version:
            base = start_of_work(contribution, newest, job) or held
        else:
            base = newest.at(header.base)
        is_delta = header.payload.kind == "delta"
        known = held if is_newest else base
        if is_delta and (known is None or any(name not in known for name in unfrozen)):
            return None
        moves = {}
        for bundle in (*bundles, *(Bundle({name: held.shapes[name]}) for name in unfrozen)):
            current, sent = held.make(bundle), joined(contribution.values, bundle)
            # Values travel in the learner's own dtype, tensor by tensor: models mix them. A 16-bit
            # learner whose base is gone has moved far more than the rounding of its base.
            anchor = None
            if base is not None and (is_delta or sent.dtype.itemsize == 2):
                # with the same object, v is bitwise the learner's own difference
                is_current = base is held or bundle.names[0] not in base
                anchor = current if is_current else joined(base, bundle)
            moves[bundle.names[0]] = Move(current, sent, anchor, is_delta=is_delta)
        return moves

    def _merged(
        self,
        candidates: list[Candidate],
        compared: Mapping[str, Tensor],
        context: MergeContext,
        bundles: Sequence[Bundle],
        unstepped: set[str],
    ) -> MergedFragment:
        merged = merge_fragment(
            [one.moves for one in candidates],
            [one.contribution.weight for one in candidates],
            self._rule,
            self.theta.layout.averaged.union(unstepped),
            compared=compared,
            threads=self._threads,
            context=context,
            bundles={bundle.names[0]: bundle for bundle in bundles if not bundle.is_lone},
            compiled=self._codec.is_compiled,
        )
        return merged._replace(norm=candidates[0].norm) if len(candidates) == 1 else merged

    def _step(
        self,
        optimizer: Optimizer,
        parameters: Mapping[str, nn.Parameter],
        gradients: Mapping[Bundle, Source],
        context: MergeContext,
    ) -> Steps:
        """The outer step; returns what of it is left to the pass that makes the new version."""
        if self._steps_in_pieces:
            (group,) = optimizer.param_groups
            everything, group["params"] = group["params"], []  # it would look at each of them
            try:
                optimizer.step()
            finally:
                group["params"] = everything
            return {
                bundle: step_in_pieces(optimizer, [*map(parameters.get, bundle.names)], gradient)
                for bundle, gradient in gradients.items()
            }
        for bundle, gradient in gradients.items():
            whole = computed(gradient, self._threads, torch.float32)
            for name, view in bundle.views(whole).items():
                parameters[name].grad = view if bundle.is_lone else view.clone()
        own = getattr(optimizer, "optimizer", optimizer)  # Lightning wraps it.
        asked: dict[str, Any] = {"context": context} if asks_for_context(own.step) else {}
        optimizer.step(**asked)
        for parameter in parameters.values():
            parameter.grad = None
        return {}

    def _reanchor(
        self,
        candidates: list[Candidate],
        parameters: Mapping[str, Tensor],
        held: Mapping[str, Tensor],
    ) -> None:
        weights = [one.contribution.weight for one in candidates]
        for name, parameter in parameters.items():
            values = [one.parameter(name, held) for one in candidates]
            with torch.no_grad():
                parameter.copy_(weighted_average(values, weights))


def _rejoined(
    gradients: Mapping[str, Source], bundles: Sequence[Bundle], as_merged: Sequence[Bundle]
) -> dict[Bundle, Source]:
    """Return the gradient of each bundle, also of those whose tensors were merged apart."""
    whole = set(as_merged)
    return {
        bundle: gradients[bundle.names[0]]
        if bundle in whole
        else Chained(bundle, [gradients[name] for name in bundle.names])
        for bundle in bundles
    }


def _of_largest(gradients: Mapping[Bundle, Source]) -> dict[str, Source]:
    """Return the gradient of the first among the largest tensors, if there is any."""
    if not gradients:
        return {}
    bundle = max(gradients, key=lambda bundle: max(bundle.sizes))
    index = bundle.sizes.index(max(bundle.sizes))
    if bundle.is_lone:
        return {bundle.names[index]: gradients[bundle]}
    flat = computed(gradients[bundle], dtype=torch.float32)
    return {
        bundle.names[index]: as_source(flat[sum(bundle.sizes[:index]) :][: bundle.sizes[index]])
    }


def _merged_buffers(
    candidates: list[Candidate],
    theta: Mapping[str, Tensor],
    held: Mapping[str, Tensor],
) -> dict[str, Tensor]:
    """Averages of all that the outer optimizer does not move, over the learners that sent it.

    Where differences came, Θ moves by their average: what rounding has left out stays in it.
    """
    moved = {name for one in candidates for name in one.unfrozen}
    values = [
        {name: value for name, value in one.others.items() if name not in moved}
        for one in candidates
    ]
    weights = [one.contribution.weight for one in candidates]
    merged = merge_buffers(values, weights) | spectral_vectors(values, weights)
    for name in moved:
        senders = [one for one in candidates if name in one.contribution.values]
        moves = [
            computed(one.unfrozen.get(name) or Move(held[name], one.contribution.values[name]))
            for one in senders
        ]
        weights = [one.contribution.weight for one in senders]
        merged[name] = theta[name] - weighted_average(moves, weights)
    return merged


class Bell:
    """What the training thread waits at. `wait` may return early: look again at what is there."""

    def __init__(self) -> None:
        self._event = threading.Event()

    def ring(self) -> None:
        """Something has changed; from any thread."""
        self._event.set()

    def wait(self, most_s: float | None = None) -> None:
        """Until it rings, or has rung since the last time; at most so long, or `WAIT_S`."""
        self._event.wait(most_s or WAIT_S)
        self._event.clear()


class RoundStream(IterableDataset):
    """The syncer's "dataset": jobs that the server thread puts in, in order, for Lightning's loop.

    It goes on until `end` or `fail`; a job that is being done is not in the queue any more.

    Few jobs wait at once: at most a merge for each fragment, a checkpoint and the record of a cut.
    """

    def __init__(self, bell: Bell | None = None) -> None:
        self.bell = bell or Bell()
        self._jobs: deque[Job] = deque()
        self._ended = False
        self._error: BaseException | None = None

    def put(self, job: Job) -> None:
        """Add a job; never blocks. After `end` or `fail` it is dropped."""
        if self._ended or self._error is not None:
            return
        self._jobs.append(job)
        self.bell.ring()

    def end(self) -> None:
        """No more jobs come; those in the queue are still done."""
        self._ended = True
        self.bell.ring()

    def fail(self, error: BaseException) -> None:
        """Raise `error` out of the loop before its next job."""
        self._error = error
        self.bell.ring()

    def __iter__(self) -> Iterator[Job]:
        while True:
            if self._error is not None:
                raise self._error
            # looked at first: a job may come between two looks, and then the end
            ended = self._ended
            if self._jobs:
                yield self._jobs.popleft()
            elif ended:
                return
            else:
                self.bell.wait()

    def __len__(self) -> int:
        # Lightning fetches one batch ahead of an iterable without a length, to know the last one:
        # each merge would then wait until the next is there. The end comes by StopIteration.
        return 1 << 40

    def state_dict(self) -> dict[str, Any]:
        """Nothing; but having it tells Lightning that resuming here is sound."""
        return {}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """As `state_dict`."""


class SyncerModule(LightningModule):
    """Holds the global weights and the outer optimizer, as a LightningModule.

    The syncer's loop is `Trainer.fit(module, RoundStream)`. Each merge is an optimizer step on one
    fragment, so `global_step` counts merges. `state_dict` uses the learners' names for the tensors,
    so a learner's module can load a checkpoint of this one.

    Args:
        config: These are the run's settings, whose `algorithm.outer` names the optimizer.
        deliver: This is called in the training thread with each finished merge.
        before_change: This is called with the tensors that a merge will change, and with those that
            it will replace.
    """

    def __init__(
        self,
        merger: Merger,
        config: SyncerConfig,
        deliver: Callable[[Merged], None] = lambda merged: None,
        before_change: Callable[[Iterable[Tensor], Iterable[Tensor]], None] = lambda *_: None,
    ) -> None:
        super().__init__()
        self.automatic_optimization = False
        self.merger, self.config = merger, config
        self.theta = merger.theta.root
        self._deliver = deliver
        self._before_change = before_change
        self._core_state: dict[str, Any] | None = None

    def configure_optimizers(self) -> Optimizer:
        """The outer optimizer over all of Θ; its state is per parameter, hence per fragment."""
        return build_outer_optimizer(self.theta.parameters(), self.config.algorithm.outer)

    def on_train_start(self) -> None:
        """A resumed run may have other settings than its checkpoint, which Lightning has loaded."""
        optimizer: Any = self.optimizers()
        for name in {*self.config.algorithm.outer, "nesterov"} & optimizer.defaults.keys():
            for group in optimizer.param_groups:
                group[name] = optimizer.defaults[name]

    def training_step(self, job: Job, batch_idx: int = 0) -> None:
        """Do one job. A WriteCheckpoint is written by `CheckpointWriter` after this returns."""
        self._core_state = job.state if isinstance(job, WriteCheckpoint) else None
        if isinstance(job, Merge):
            reach("merge.begun")
            optimizer: Any = self.optimizers()
            replaced = [self.merger.published[job.fragment].values.flat]
            self._before_change(self._changed_by(job, optimizer), replaced)
            merged = self.merger.merge(job, optimizer)
            reach("merge.done")
            self._deliver(merged)

    def _changed_by(self, job: Merge, optimizer: Optimizer) -> Iterator[Tensor]:
        for tensor in self.merger.theta.fragment(job.fragment).values():
            yield tensor
            state = optimizer.state.get(tensor, {})
            yield from (value for value in state.values() if isinstance(value, Tensor))

    def transfer_batch_to_device(self, batch: Job, device: Any, dataloader_idx: int) -> Job:
        """Jobs stay as they are: the payloads are on the CPU, and Θ too."""
        return batch

    def on_save_checkpoint(self, checkpoint: dict[str, Any]) -> None:
        """Add what a restart needs, as plain values, to a checkpoint that the core asked for."""
        if self._core_state is None:  # a user's own callback saves: Θ only, nothing to resume from
            return
        self.merger.update_guard()
        checkpoint[STATE_KEY] = {
            "format": FORMAT,
            "core": self._core_state,
            "guard": self.merger.guard.state_dict(),
            "config": self.config.to_dict(),
            "run_id": self.config.run_id,
            "layout": msgspec.to_builtins(self.merger.theta.layout, order="deterministic"),
            "versions": [list(one.version) for one in self.merger.published.values()],
        }
        extra = [list(one.extra.values()) for one in self.merger.published.values()]
        checkpoint[STATE_KEY]["extra"] = stored_extra(extra)
        if "cut" in self._core_state:  # else all who join get Θ whole, as it is
            checkpoint[STATE_KEY]["held"] = self.merger.held()

    def on_load_checkpoint(self, checkpoint: dict[str, Any]) -> None:
        """The guard goes on with its history."""
        is_first = self.config.part[0] == 0  # a further syncer is told the first one's
        if is_first and STATE_KEY in checkpoint:
            self.merger.guard.load_state_dict(checkpoint[STATE_KEY]["guard"])

    # Θ's own names, without a prefix

    def state_dict(self, *args: Any, **kwargs: Any) -> dict[str, Any]:
        """Θ by canonical name."""
        return self.theta.state_dict(*args, **kwargs)

    def load_state_dict(self, state_dict: Mapping[str, Any], *args: Any, **kwargs: Any) -> Any:
        """Θ from canonical names."""
        own = self.merger.theta.by_name
        shapes = {name: getattr(value, "shape", None) for name, value in state_dict.items()}
        if shapes != {name: tensor.shape for name, tensor in own.items()}:
            return self.theta.load_state_dict(state_dict, *args, **kwargs)  # it says what differs
        with torch.no_grad():  # A module's own way looks through all names for each submodule.
            torch._foreach_copy_(list(own.values()), [state_dict[name] for name in own])
        return _IncompatibleKeys([], [])
