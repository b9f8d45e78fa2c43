"""Many learners' versions of one fragment become one: outer gradients, weights, rules, buffers.

An outer gradient is what a learner moved: old global minus local, anchored at the current global.
Sums run over contributions in the order given (the caller sorts them by learner) and over tensors
in name order, so a result does not depend on the order of arrival.
Results are float32, or float64 where an input is. Non-finite values are refused before.
"""

from __future__ import annotations

import math
import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any, NamedTuple, Protocol, runtime_checkable

import numpy as np
import torch
from torch import Tensor

from dd_lightning.algorithm.bundles import Bundle, BundledSum, InRows, bundles_of
from dd_lightning.algorithm.checks import check_number
from dd_lightning.algorithm.merge_context import MergeContext, asks_for_context
from dd_lightning.algorithm.rounding import ROW
from dd_lightning.algorithm.rows import merge_rows
from dd_lightning.algorithm.structure import fused_matrix_shape
from dd_lightning.algorithm.sums import (
    Joined,
    Rounded,
    Scaled,
    Source,
    WeightedSum,
    Whole,
    as_source,
    compute_dtype,
    computed,
    pieces,
    products,
)
from dd_lightning.algorithm.whitening import TILE, whiten

LEAST_SINGULAR = 1e-5  # of the largest singular value: smaller ones are rounding errors
CANCELS = 0.1  # agreement below which products in float32 are not exact enough
MOST_EXTENSION = 0.2  # the most that `adaptive` adds to an update, for overwritten steps

# --------------------------------------------------------------------- outer gradients


def outer_gradient(global_: Tensor, local: Tensor) -> Tensor:
    """Return the pseudo-gradient `global_ - local`, on which the outer optimizer steps.

    Raises:
        ValueError: the shapes differ.
    """
    _check_shapes(global_.shape, local.shape)
    dtype = compute_dtype(global_, local)
    return global_.to(dtype) - local.to(dtype)


def _check_shapes(global_: torch.Size, local: torch.Size) -> None:
    if global_ != local:
        raise ValueError(
            f"global_ has shape {tuple(global_)}, local {tuple(local)}; they must be equal. "
            "Learner and syncer hold different models: compare their layouts."
        )


class Move:
    """One contribution's outer gradient of one tensor or bundle, computed piece by piece.

    It is (current - base) + (held - values), where the learner held `base` in its own dtype: with
    `base` itself, the rounding to 16 bits would look like a move.

    Args:
        current: the syncer's tensor now.
        sent: the learner's values; or, with `is_delta`, held - values, perhaps still encoded.
        base: the syncer's tensor at the version that the learner started from. Pass `current`
            itself where that is the newest: the move is then bitwise the second bracket. None: it
            is not known, and the move is `current` minus the values.

    Raises:
        ValueError: the shapes differ.
    """

    def __init__(
        self,
        current: Tensor | Joined,
        sent: Tensor | Joined | Source,
        base: Tensor | Joined | Source | None = None,
        *,
        is_delta: bool = False,
    ) -> None:
        _check_shapes(current.shape, sent.shape)
        self.shape, self.dtype = current.shape, compute_dtype(current, sent)
        self._has_base = base is not None
        self._older = None if base is None or base is current else as_source(base)
        self._delta = as_source(sent) if is_delta else None
        self._values = pieces(sent) if isinstance(sent, Tensor | Joined) and not is_delta else ()
        is_as_sent = is_delta and self._older is None
        self._current = () if is_as_sent else pieces(current)

    @property
    def rounded(self) -> Rounded | None:
        """See `Source`."""
        return getattr(self._delta, "rounded", None) if self._older is None else None

    def put(self, index: int, out: Tensor) -> None:
        if self._delta is not None and self._older is None:
            self._delta.put(index, out)
            return
        current = base = self._current[index]
        if self._older is not None:
            base = torch.empty_like(current)
            self._older.put(index, base)
        if self._delta is not None:
            own = torch.empty_like(current, dtype=self.dtype)
            self._delta.put(index, own)
        elif self._has_base:
            values = self._values[index]
            own = outer_gradient(base.to(values.dtype), values)
        else:
            torch.sub(current, self._values[index], out=out)
            return
        # not 0 + own, which would lose the sign of a zero
        out.copy_(own if self._older is None else outer_gradient(current, base) + own)


# --------------------------------------------------------------------- weights of contributions


def token_weight(tokens: int, steps: int) -> float:
    """Return tokens * (tokens / steps), the paper's weight of a contribution.

    Args:
        tokens: tokens processed since the last apply or merged contribution.
        steps: inner steps in the same interval; 0 is not a contribution and weighs 0.
    """
    return float(tokens * tokens / steps) if steps else 0.0


def contribution_weight(
    tokens: int,
    steps: int,
    sync_every: int,
    rule: str | Mapping[Any, float] = "tokens",
    learner: str = "",
) -> float:
    """Return the rule's weight times min(1, 2H / steps), with H = `sync_every` inner steps.

    The last factor is 1 in ordinary running; it keeps a learner that comes back after a long
    absence from drowning the others (our choice, not the paper's).

    Args:
        rule: "tokens" is the paper's `token_weight`. "proportional" and "auto" are the tokens
            themselves, so that a token counts the same in a small batch as in a large one.
            "uniform" is 1 for every contribution that has tokens, however few. A mapping has each
            learner's share, and gives it as a multiple of the mean share, or 1 if it has none.
        learner: the id of the learner that has contributed.
    """
    weight = token_weight(tokens, steps)
    if isinstance(rule, Mapping):
        shares = {str(name): share * len(rule) / sum(rule.values()) for name, share in rule.items()}
        return shares.get(learner, 1.0) if weight else 0.0
    if weight and rule in ("proportional", "auto"):
        weight = float(tokens)
    if rule == "uniform":
        return float(weight > 0)
    return weight if steps <= 2 * sync_every else weight * (2 * sync_every / steps)


# --------------------------------------------------------------------- merge rules


@runtime_checkable
class MergeRule(Protocol):
    """Merges the learners' outer gradients of one tensor. Name yours in `algorithm.merge`.

    Embeddings and heads are averaged without the rule, and a lone contribution is taken as it is.
    A rule with the attribute `merges_all = True` is called for those too. A rule with a further
    parameter named `context` is given a `MergeContext`.
    """

    def __call__(self, gradients: list[Tensor], weights: list[float]) -> Tensor:
        """Merge same-shaped gradients with positive weights into one of that shape."""
        ...


def weighted_average(gradients: Sequence[Tensor], weights: Sequence[float]) -> Tensor:
    """Return sum(w * v) / sum(w).

    Args:
        gradients: tensors (or nested lists) of one shape.
        weights: one finite number >= 0 for each, not all 0.

    Returns:
        A new tensor of that shape, float32 (float64 where an input is). With one positive weight
        it is that gradient exactly.

    Raises:
        ValueError: nothing given, shapes differ, or a weight is negative, NaN or infinite.
    """
    sources, weights = _weighted(gradients, weights)
    return computed(WeightedSum(sources, _shares(weights)))


def radial_directional_average(
    gradients: Sequence[Tensor], weights: Sequence[float], cancel_below: float = 1e-3
) -> Tensor:
    """Return the weighted mean length times the direction of the weighted mean direction (RDA).

    (sum(w * |v|) / sum(w)) * phi(sum(w * phi(v)) / sum(w)) with phi(x) = x / |x|, phi(0) = 0: the
    average of M orthogonal unit vectors has length 1/sqrt(M), this keeps 1. A zero v keeps its
    weight in the length. Arguments, result and errors as in `weighted_average`.

    Args:
        cancel_below: when the mean direction is shorter than this, directions cancel and the
            result is the weighted average (our choice, not the paper's).
    """
    sources, weights = _weighted(gradients, weights)
    found = Directions.of(sources, weights, products(sources))
    return computed(WeightedSum(sources, found.factors(cancel_below)))


def _shares(weights: Sequence[float]) -> list[float]:
    total = sum(weights)
    return [weight / total for weight in weights]


def _weighted(
    gradients: Sequence[Tensor], weights: Sequence[float]
) -> tuple[list[Source], list[float]]:
    """Those of positive weight; raises the ValueErrors of `weighted_average`."""
    return drop_weightless(_sources(map(torch.as_tensor, gradients), "gradients"), weights)


@dataclass(frozen=True, slots=True)
class Gradients:
    """The learners' outer gradients of one tensor, and how they compare.

    Args:
        is_embedding: whether it is an embedding or a head, which a rule's `__call__` does not get.
        bundle: the tensors that it stands for, under a rule that `merges_bundles`.
        compiled: as in `products_in`.
    """

    name: str
    sources: list[Source]
    directions: Directions
    is_embedding: bool = False
    threads: int = 1
    bundle: Bundle | None = None
    compiled: bool = False

    @property
    def shape(self) -> torch.Size:
        return self.sources[0].shape

    @property
    def sizes(self) -> list[int]:
        """The elements of each tensor that it stands for."""
        return self.bundle.sizes if self.bundle else [self.shape.numel()]

    def weighted_sum(self, factors: list[float]) -> Update:
        """Return sum(factor * v). Its length follows from the inner products, without a pass."""
        row = torch.tensor(factors, dtype=torch.float64)
        square = max(0.0, float(row @ self.directions.products @ row))
        if self.bundle is None:
            return Update(self, WeightedSum(self.sources, factors), square)
        return Update(self, BundledSum(self.bundle, self.sources, factors, self.compiled), square)

    def average(self) -> Update:
        return self.weighted_sum(_shares(self.directions.weights))

    def merged_to(self, tensor: Tensor) -> Update:
        """Return an update that was computed as a whole."""
        source = Whole(tensor)
        return Update(self, source, float(products([source], self.threads)))


@dataclass(slots=True)
class Update:
    """The merged outer gradient of one tensor. `square` is that of its Euclidean length."""

    of: Gradients
    source: Source
    square: float


class PiecewiseRule:
    """The base of rules that need no learner's gradient in memory as a whole.

    The syncer calls `combine` for each tensor of a fragment, and then `finish` for all of them.
    `__call__` does both for one tensor. If a subclass overrides it, the syncer calls it instead.
    """

    __slots__ = ()

    def combine(self, gradients: Gradients) -> Update:
        """Merge one tensor."""
        return gradients.average()

    def finish(self, updates: Mapping[str, Update], threads: int) -> None:
        """Change a fragment's updates in place."""

    def __call__(self, gradients: list[Tensor], weights: list[float]) -> Tensor:
        sources, weights = _weighted(gradients, weights)
        tensor = Gradients("weight", sources, Directions.of(sources, weights, products(sources)))
        update = self.combine(tensor)
        if len(sources) > 1 or getattr(self, "merges_all", False):
            self.finish({tensor.name: update}, threads=1)
        return computed(update.source)


@dataclass(frozen=True, slots=True)
class Average(PiecewiseRule):
    """Merge rule `average`: the weighted average."""


@dataclass(frozen=True, slots=True)
class WhitenedAverage(Average):
    """Merge rule `whitened_average`: the weighted average, then every matrix's update is whitened.

    Whitening keeps an update's length. Embeddings and heads are only averaged.

    Args:
        tile: a matrix whose shorter side is longer than this is whitened in strips. The cost is
            proportional to it.
        bf16: compute the largest product of whitening in bfloat16.
        min_numel: matrices of fewer elements are only averaged.
        int8_rows: strips of at least so many rows are multiplied in 8-bit integers, which is fast
            only on a CPU with AVX-512 VNNI. At 0, none are.
    """

    tile: int = TILE
    bf16: bool = False
    min_numel: int = 16
    int8_rows: int = 0

    def __post_init__(self) -> None:
        check_number("merge.tile", self.tile, 2, 2 * TILE)  # beyond, float32 is too coarse
        check_number("merge.min_numel", self.min_numel, 0)
        check_number("merge.int8_rows", self.int8_rows, 0)

    def finish(self, updates: Mapping[str, Update], threads: int) -> None:
        self.whiten(_compute_matrices(updates, self.min_numel, threads), threads)

    def whiten(self, stacks: Mapping[str, Tensor], threads: int) -> None:
        """Whiten a fragment's updates in place; each has the shape [matrices, rows, columns]."""
        whiten([*stacks.values()], self.tile, threads, bf16=self.bf16, int8_rows=self.int8_rows)


@dataclass(frozen=True, slots=True)
class RadialDirectional(PiecewiseRule):
    """Merge rule `rda`; small tensors, whose direction is a coin toss, are averaged.

    Args:
        min_numel: tensors of fewer elements are averaged.
        cancel_below: as in `radial_directional_average`.
    """

    min_numel: int = 16
    cancel_below: float = 1e-3

    def __post_init__(self) -> None:
        check_number("merge.min_numel", self.min_numel, 0)
        check_number("merge.cancel_below", self.cancel_below, 0, 1)

    def combine(self, gradients: Gradients) -> Update:
        if gradients.is_embedding or gradients.shape.numel() < self.min_numel:
            return gradients.average()
        return gradients.weighted_sum(gradients.directions.factors(self.cancel_below))


@dataclass(frozen=True, slots=True)
class RadialDirectionalRows(RadialDirectional):
    """Merge rule `rda_rows`: `rda`, with embeddings and heads merged row by row."""

    def combine(self, gradients: Gradients) -> Update:
        shape = gradients.shape
        if not gradients.is_embedding or len(shape) != 2 or shape[1] < self.min_numel:
            return RadialDirectional.combine(self, gradients)
        shares = _shares(gradients.directions.weights)
        return gradients.merged_to(merge_rows(gradients.sources, shares, gradients.threads))


@dataclass(frozen=True, slots=True)
class Whitened(RadialDirectionalRows):
    """Merge rule `whitened`: `rda_rows`, then the update of every other matrix is whitened.

    Args:
        tile: a matrix whose shorter side is longer than this is whitened in strips. The cost is
            proportional to it.
    """

    tile: int = TILE

    def __post_init__(self) -> None:
        RadialDirectional.__post_init__(self)
        check_number("merge.tile", self.tile, 2, 2 * TILE)  # beyond, float32 is too coarse

    def finish(self, updates: Mapping[str, Update], threads: int) -> None:
        self.whiten(_compute_matrices(updates, self.min_numel, threads), threads)

    def whiten(self, stacks: Mapping[str, Tensor], threads: int) -> None:
        """Whiten a fragment's updates in place; each has the shape [matrices, rows, columns]."""
        whiten([*stacks.values()], self.tile, threads)


@dataclass(frozen=True, slots=True)
class Adaptive(Whitened):
    """Merge rule `adaptive`: `whitened`, with longer updates where the learners agree.

    The cosine between the learners' updates of a tensor is the share of them that is no noise.
    Near 1, averaging gains nothing, and only the distance covered counts. Whitening loses distance,
    and so do the steps that a merge overwrites. This rule gives both back as the cosine grows.

    Args:
        whitens: False leaves whitening out.
        bf16: compute the largest product of whitening in bfloat16.
    """

    whitens: bool = True
    bf16: bool = False

    def finish(self, updates: Mapping[str, Update], threads: int) -> None:
        shared = {
            name: max(0.0, update.of.directions.cosine or 0.0)
            for name, update in updates.items()
            if update.of.shape.numel() >= self.min_numel
        }
        if self.whitens and type(self).whiten is Whitened.whiten:
            self._whiten_the_noise(updates, shared, threads)
        elif self.whitens:  # with a subclass's own `whiten`
            Whitened.finish(self, updates, threads)
        for name, share in shared.items():
            gain = 1 + MOST_EXTENSION * share**2
            updates[name].source = Scaled(updates[name].source, gain)
            updates[name].square *= gain**2

    def _whiten_the_noise(
        self, updates: Mapping[str, Update], shared: Mapping[str, float], threads: int
    ) -> None:
        stacks = _compute_matrices(updates, self.min_numel, threads)
        shares = [shared[name] for name in stacks]
        squares = whiten([*stacks.values()], self.tile, threads, shared=shares, bf16=self.bf16)
        for name, square in zip(stacks, squares, strict=True):
            updates[name].square = square


@dataclass(frozen=True, slots=True)
class Isotropic:
    """Merge rule `isotropic`: `rda`, then all singular values of a matrix become their mean.

    It costs the syncer an SVD of every matrix at every merge. Directions in which no learner has
    moved stay out; tensors that are no matrices are merged by `rda`.
    """

    def __call__(self, gradients: list[Tensor], weights: list[float]) -> Tensor:
        merged = RadialDirectional()(gradients, weights)
        if merged.ndim != 2 or not merged.any():
            return merged
        left, values, right = torch.linalg.svd(merged, full_matrices=False)
        rank = int((values > values[0] * LEAST_SINGULAR).sum())
        return values[:rank].mean() * (left[:, :rank] @ right[:rank])


def merges_bundles(rule: MergeRule) -> bool:
    """Return whether the rule's factors are the same for all tensors. Any other gets them apart."""
    return type(rule) in (Average, WhitenedAverage)


class MergedFragment(NamedTuple):
    """What the contributions of a round came to.

    Args:
        gradients: the merged outer gradient by name, still to be `computed`.
        agreement: the mean of the tensors' `agreement`, weighted by their numbers of elements, over
            the tensors that the rule merges (over all where it merges none).
        cosine: so averaged, `Directions.cosine` between the contributions, over the tensors that
            have one; None: none has.
        norm: Euclidean, over all tensors.
    """

    gradients: dict[str, Source]
    agreement: float
    cosine: float | None
    norm: float


def merge_fragment(
    contributions: Sequence[Mapping[str, Tensor | Move]],
    weights: Sequence[float],
    rule: MergeRule,
    average_names: frozenset[str] = frozenset(),
    *,
    compared: Mapping[str, Tensor] | None = None,
    threads: int = 1,
    context: MergeContext | None = None,
    bundles: Mapping[str, Bundle] | None = None,
    compiled: bool = False,
) -> MergedFragment:
    """Merge the contributions of a round, tensor by tensor in name order.

    Args:
        contributions: outer gradients by name, ascending in (learner id, generation).
        weights: one for each; contributions of weight 0 are dropped.
        rule: for every tensor but those in `average_names`, which are averaged or merged by
            rows. A rule is not asked where only one contribution is left: the result is that one.
            `MergeRule` says how to be asked always.
        compared: `products_in` the contributions by name, where they are known.
        context: of all contributions, for a rule that asks for it.
        bundles: where a name stands for a whole bundle, that bundle. It needs `compared`.
        compiled: as in `products_in`.

    Raises:
        ValueError: contributions name different tensors, or as `weighted_average`.
    """
    kept, weights = drop_weightless(range(len(contributions)), weights)
    contributions = [contributions[index] for index in kept]
    names = sorted(contributions[0])
    for contribution in contributions:
        if sorted(contribution) != names:
            odd = sorted(set(contribution) ^ set(names))
            raise ValueError(f"contributions differ in the tensors {odd}; all must name the same.")
    merges_all = getattr(rule, "merges_all", False)
    embeddings = frozenset() if merges_all else average_names
    measured = dict.fromkeys([name for name in names if name not in embeddings] or names)

    tensors: dict[str, Gradients] = {}
    matrices: dict[str, Tensor] = {}  # of each tensor that a name stands for
    for name in names:
        sources = _sources([contribution[name] for contribution in contributions], name)
        bundle = (bundles or {}).get(name)
        if compared is None:
            matrices[name] = products(sources, threads)[None]
        else:
            matrices[name] = among(compared[name], kept)
        if name in measured and bundle is None:
            directions = Directions.of(sources, weights, matrices[name][0], threads)
            matrices[name] = directions.products[None]
        else:
            directions = Directions(matrices[name].sum(0), weights)
        tensors[name] = Gradients(
            name, sources, directions, name in embeddings, threads, bundle, compiled
        )

    if len(contributions) == 1 and not merges_all:
        updates = {name: gradients.average() for name, gradients in tensors.items()}
    else:
        updates = _apply_rule(rule, tensors, context and context.select("", kept), threads)
    sizes = [size for name in measured for size in tensors[name].sizes]
    agreement, cosine = _mean_agreement([matrices[name] for name in measured], sizes, weights)
    norm = math.sqrt(sum(updates[name].square for name in names))
    return MergedFragment({name: updates[name].source for name in names}, agreement, cosine, norm)


def among(matrices: Tensor, indices: list[int]) -> Tensor:
    """Return the `products_in` some of the contributions, given those in all."""
    is_all = len(indices) == matrices.shape[1]
    return matrices if is_all else matrices[:, indices][:, :, indices]


def _apply_rule(
    rule: MergeRule, tensors: Mapping[str, Gradients], context: MergeContext | None, threads: int
) -> dict[str, Update]:
    """Merge in pieces, except for the tensors that go to a `__call__` of the rule's own."""
    piecewise = rule if isinstance(rule, PiecewiseRule) else Average()
    has_own_call = type(rule).__call__ is not PiecewiseRule.__call__
    if context is not None and not (has_own_call and asks_for_context(rule)):
        context = None
    called: dict[str, Update] = {}
    combined: dict[str, Update] = {}
    for name, gradients in tensors.items():
        if has_own_call and not gradients.is_embedding:
            called[name] = _call_rule(rule, gradients, context)
        else:
            combined[name] = piecewise.combine(gradients)
    piecewise.finish(combined, threads)
    return called | combined


def _call_rule(rule: MergeRule, gradients: Gradients, context: MergeContext | None) -> Update:
    asked = {} if context is None else {"context": replace(context, name=gradients.name)}
    whole = [computed(source) for source in gradients.sources]
    result = rule(whole, list(gradients.directions.weights), **asked)
    return gradients.merged_to(_checked(result, gradients.sources[0], gradients.name, rule))


def _mean_agreement(
    matrices: Sequence[Tensor], sizes: Sequence[int], weights: Sequence[float]
) -> tuple[float, float | None]:
    """Return the `agreement` and the `cosine` of a `MergedFragment`, for all tensors at once."""
    if not sum(sizes):
        return 0.0, None
    stack, elements = np.concatenate([matrix.numpy() for matrix in matrices]), np.array(sizes)
    norms = np.sqrt(stack.diagonal(0, 1, 2).clip(0))
    present = np.where(norms > 0, weights, 0.0)
    scaled = present / np.where(norms > 0, norms, 1.0)
    lengths = np.einsum("ti,tij,tj->t", scaled, stack, scaled).clip(0)  # squared
    agreement = float(np.average((lengths**0.5 / sum(weights)).clip(max=1), weights=elements))
    squares = (present**2).sum(1)
    pairs = present.sum(1) ** 2 - squares
    has = pairs > 0
    if not has.any():
        return agreement, None
    cosines = ((lengths - squares)[has] / pairs[has]).clip(-1, 1)
    return agreement, float(np.average(cosines, weights=elements[has]))


def _compute_matrices(
    updates: Mapping[str, Update], min_numel: int, threads: int
) -> dict[str, Tensor]:
    """Compute the updates of the matrices that are no embeddings, and return views of them with the
    shape [matrices, rows, columns]."""
    stacks: dict[str, Tensor] = {}
    for name, update in updates.items():
        bundle = update.of.bundle or Bundle({name: update.of.shape})
        places = _matrices_in(bundle, min_numel)
        if update.of.is_embedding or not places:
            continue
        tensor = computed(update.source, threads)
        if bundle.is_lone:
            update.source = Whole(tensor)
        else:
            update.source = InRows(bundle, tensor)
            tensor = update.source.rows
        stacks |= {name: tensor.as_strided(*place) for name, place in places.items()}
    return dict(sorted(stacks.items()))


def _matrices_in(bundle: Bundle, min_numel: int) -> dict[str, tuple[Any, ...]]:
    """Return the shape, strides and offset of each stack of matrices in a bundle's rows."""
    found = {}
    members = bundle.names, bundle.shapes, bundle.sizes, bundle.first_rows.tolist()
    for name, shape, size, row in zip(*members, strict=False):
        if len(shape) > 1 and size >= min_numel and (stack := fused_matrix_shape(name, shape)):
            found[name] = stack, (stack[1] * stack[2], stack[2], 1), row * ROW
    return found


def _sources(gradients: Iterable[Tensor | Move], name: str) -> list[Source]:
    sources = [as_source(gradient) for gradient in gradients]
    _check_same_shape(sources, name)
    return sources


def _check_same_shape(sources: Sequence[Tensor | Source], name: str) -> None:
    shapes = {tuple(source.shape) for source in sources}
    if len(shapes) > 1:
        raise ValueError(f"{name} have shapes {sorted(shapes)}; all must have the same shape.")


def _checked(result: Any, like: Source, name: str, rule: MergeRule) -> Tensor:
    if not isinstance(result, Tensor) or result.shape != like.shape:
        given = tuple(result.shape) if isinstance(result, Tensor) else type(result).__name__
        raise ValueError(
            f"merge rule {type(rule).__name__} returned {given} for {name}; "
            f"it must return a tensor of shape {tuple(like.shape)}."
        )
    return result


def drop_weightless(items: Sequence[Any], weights: Sequence[float]) -> tuple[list, list[float]]:
    """Check weights against `items` and drop the items of weight 0."""
    items, weights = list(items), [float(w) for w in weights]
    if not items or len(items) != len(weights):
        raise ValueError(
            f"{len(items)} contributions and {len(weights)} weights given; "
            "give at least one contribution and exactly one weight for each."
        )
    bad = [w for w in weights if not math.isfinite(w) or w < 0]
    if bad or not any(weights) or not math.isfinite(sum(weights)):
        raise ValueError(
            f"weights are {weights}; allowed: finite numbers >= 0 with a finite sum above 0. "
            "Leave out contributions without tokens, and refuse broken counters."
        )
    kept = [index for index, weight in enumerate(weights) if weight > 0]
    return [items[i] for i in kept], [weights[i] for i in kept]


@dataclass(frozen=True)
class Directions:
    """What a set of gradients has in common: each one's length, and that of sum(w * phi(v))."""

    products: Tensor
    weights: list[float]

    @classmethod
    def of(
        cls, sources: Sequence[Source], weights: list[float], matrix: Tensor, threads: int = 1
    ) -> Directions:
        """Of gradients of one shape with positive weights; `matrix`: their `products`."""
        found = cls(matrix, weights)
        if found.agreement < CANCELS:  # the length is a small difference of large numbers
            found = cls(products(sources, threads, exact=True), weights)
        return found

    @cached_property
    def norms(self) -> list[float]:
        return self.products.diag().clamp(min=0.0).sqrt().tolist()

    @cached_property
    def length(self) -> float:
        lengths = zip(self.weights, self.norms, strict=True)
        scaled = self.products.new_tensor([w / norm if norm else 0.0 for w, norm in lengths])
        return math.sqrt(max(0.0, float(scaled @ self.products @ scaled)))

    @property
    def agreement(self) -> float:
        """`length` beside the sum of the weights, 0 to 1."""
        return min(1.0, self.length / sum(self.weights))

    def factors(self, cancel_below: float) -> list[float]:
        """Of each gradient in the radial-directional average; in the weighted average where
        directions cancel."""
        if len(self.weights) == 1 or self.agreement < cancel_below or self.length == 0:
            return _shares(self.weights)
        lengths = list(zip(self.weights, self.norms, strict=True))
        scale = sum(w * one for w, one in lengths) / sum(self.weights) / self.length
        return [scale * w / one if one else 0.0 for w, one in lengths]

    @property
    def cosine(self) -> float | None:
        """Mean cosine over all pairs of gradients, a pair weighted by the product of its weights.

        From |sum(w * phi(v))|^2 = sum(w^2) + the sum over pairs, so it costs no further pass. A
        zero gradient has no direction and is in no pair; None without a pair.
        """
        present = [w for w, norm in zip(self.weights, self.norms, strict=True) if norm > 0]
        if len(present) < 2:
            return None
        squares = sum(w * w for w in present)
        mean = (self.length**2 - squares) / (sum(present) ** 2 - squares)
        return max(-1.0, min(1.0, mean))


# --------------------------------------------------------------------- running statistics


_SPECTRAL = re.compile(r"(^|\.)(parametrizations\.[^.]+\.\d+\.|weight)_[uv]$")


def merge_buffers(
    contributions: Sequence[Mapping[str, Tensor]],
    weights: Sequence[float],
    pairs: Sequence[tuple[str, str]] | None = None,
) -> dict[str, Tensor]:
    """Return the merged value of every buffer that a contribution of positive weight holds.

    The variance of a batch norm (`running_var` beside `running_mean`) becomes that of the mixture,
    sum(w * (var + mean^2)) / sum(w) - mean^2, over the learners that sent both.

    Args:
        contributions: buffer values by name (a learner sends only those that have changed),
            ascending in (learner id, generation).
        weights: one for each, as for parameters.
        pairs: names of (mean, variance), in place of those of batch norms.

    Returns:
        Values by name, float32 (float64 where an input is); a buffer that one learner sent is an
        exact copy of it.

    Raises:
        ValueError: shapes differ, or weights as in `weighted_average`.
    """
    contributions, weights = drop_weightless(contributions, weights)
    merged: dict[str, Tensor] = {}
    names = sorted({name for contribution in contributions for name in contribution})
    for bundle, (sent,), shares in _sent_alike([(name,) for name in names], contributions, weights):
        merged |= bundle.views(_average(bundle, sent, shares))
    if pairs is None:
        running = [name for name in merged if name.split(".")[-1] == "running_mean"]
        pairs = [(name, name.removesuffix("mean") + "var") for name in running]
    of_variances = [(variance, mean) for mean, variance in pairs]
    for bundle, (variances, means), shares in _sent_alike(of_variances, contributions, weights):
        merged |= bundle.views(_mixture_variance(bundle, means, variances, shares))
    return dict(sorted(merged.items()))


def _sent_alike(
    groups: Sequence[tuple[str, ...]],
    contributions: Sequence[Mapping[str, Tensor]],
    weights: Sequence[float],
) -> Iterator[tuple[Bundle, list[list[Tensor]], list[float]]]:
    """Bundle the groups of names that the same learners have sent whole, in the same dtypes.

    Yields:
        The bundle of the first names; for each name of a group, what each sender has; and the
        senders' weights.
    """
    alike: dict[tuple[Any, ...], dict[str, tuple[str, ...]]] = defaultdict(dict)
    for group in groups:
        senders = tuple(i for i, sent in enumerate(contributions) if all(n in sent for n in group))
        tensors = [contributions[index][name] for index in senders for name in group]
        _check_same_shape(tensors[:: len(group)], "gradients")
        alike[senders, tuple(tensor.dtype for tensor in tensors)][group[0]] = group
    for (senders, _), members in alike.items():
        first = {name: contributions[index][name] for index in senders[:1] for name in members}
        for bundle in bundles_of(first):
            columns = zip(*map(members.get, bundle.names), strict=True)
            sent = [
                [_flat(bundle, map(contributions[index].__getitem__, names)) for index in senders]
                for names in columns
            ]
            yield bundle, sent, [weights[index] for index in senders]


def _flat(bundle: Bundle, tensors: Iterable[Tensor]) -> Tensor:
    flat = [
        tensor if len(shape) == 1 and tensor.shape == shape else tensor.expand(shape).reshape(-1)
        for tensor, shape in zip(tensors, bundle.shapes, strict=True)
    ]
    return flat[0] if len(flat) == 1 else torch.cat(flat)


def _average(bundle: Bundle, tensors: Sequence[Tensor], weights: Sequence[float]) -> Tensor:
    return computed(WeightedSum(list(map(Whole, tensors)), _shares(weights), bundle.sizes[0]))


def spectral_vectors(
    contributions: Sequence[Mapping[str, Tensor]], weights: Sequence[float]
) -> dict[str, Tensor]:
    """Return the buffers of torch's two spectral norms, as the weightiest contribution has them.

    They are singular vectors, whose sign is arbitrary, so their average may be near 0.
    """
    found: dict[str, Tensor] = {}
    for _, values in sorted(zip(weights, contributions, strict=True), key=lambda pair: pair[0]):
        found |= {name: one for name, one in values.items() if _SPECTRAL.search(name)}
    return {name: weighted_average([one], [1.0]) for name, one in found.items()}


def _mixture_variance(
    bundle: Bundle, means: list[Tensor], variances: list[Tensor], weights: list[float]
) -> Tensor:
    wide = [mean.to(torch.float64) for mean in means]
    centre = _average(bundle, wide, weights)
    # the same mixture around the common mean: no difference of large squares, never below 0
    spread = [
        variance.to(torch.float64) + (mean - centre).square()
        for mean, variance in zip(wide, variances, strict=True)
    ]
    return _average(bundle, spread, weights).to(compute_dtype(*means, *variances))
