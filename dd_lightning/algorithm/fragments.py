"""Which fragment each trainable tensor belongs to, and which tensors are embeddings.

A fragmenter takes sizes (elements by name, names in module order) and a number of fragments P, and
returns P non-empty lists of names in which every tensor is once. P is lowered where there are fewer
units (tensors or layers) than fragments.

A tensor that would make a fragment larger than the others is cut by rows, and its parts travel and
are merged under names of their own, such as `embed.weight[0:4096]`. Where it has too few rows for
that, each of them is cut in turn: `experts[3:4,0:1365]`. Either way a part is one run of elements.

Embeddings, whatever shares their storage, and output heads are merged apart: their rows move
independently, so a common direction of the whole tensor means little.
"""

from __future__ import annotations

import functools
import itertools
import math
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence

import torch
from torch import Tensor, nn

from dd_lightning.errors import SettingError

# --------------------------------------------------------------------- names


_WRAPPERS = frozenset({"_fsdp_wrapped_module", "_orig_mod", "_checkpoint_wrapped_module"})
_EMBEDDINGS = (nn.Embedding, nn.EmbeddingBag)


def canonical_name(name: str) -> str:
    """Return `name` without what FSDP, torch.compile, checkpointing and DDP put into it."""
    parts = [part for part in name.split(".") if part not in _WRAPPERS]
    if len(parts) > 1 and parts[0] == "module":
        parts = parts[1:]
    return ".".join(parts)


def embedding_names(module: nn.Module) -> set[str]:
    """Return the canonical names of embeddings, and of whatever shares their storage.

    Tied tensors are listed under each name.
    """
    embeddings = [
        child.weight
        for child in module.modules()
        if isinstance(child, _EMBEDDINGS) and isinstance(child.weight, nn.Parameter)
    ]
    return {
        canonical_name(name)
        for name, parameter in module.named_parameters(remove_duplicate=False)
        if not nn.parameter.is_lazy(parameter) and parameter.layout == torch.strided
        # a shard may have no elements, and so overlap nothing
        if any(parameter is one or _overlap(_extent(parameter), _extent(one)) for one in embeddings)
    }


def _extent(tensor: Tensor) -> tuple[int, int, int]:
    """Return (identity of the storage, first byte, byte after the last) of a tensor."""
    # _cdata identifies the storage on every device; data_ptr() is 0 for all meta tensors
    storage = tensor.untyped_storage()._cdata
    if tensor.numel() == 0:
        return storage, 0, 0
    pairs = zip(tensor.shape, tensor.stride(), strict=True)
    last = tensor.storage_offset() + sum((size - 1) * stride for size, stride in pairs)
    size = tensor.element_size()
    return storage, tensor.storage_offset() * size, (last + 1) * size


def _overlap(a: tuple[int, int, int], b: tuple[int, int, int]) -> bool:
    return a[0] == b[0] and a[1] < b[2] and b[1] < a[2]


# --------------------------------------------------------------------- rows of large tensors


LEAST_PART = 1 << 15  # elements: smaller parts of a tensor are not worth a name of their own
MOST_LOAD = 1.1  # of the largest fragment beside the mean: then nothing more is cut
_ROWS = re.compile(r"(.+)\[(\d+:\d+(?:,\d+:\d+)*)\]")
Rows = tuple[int, ...]  # the first, and that after the last; so for each leading dimension


@functools.lru_cache(1 << 16)  # asked for every tensor at every copy
def split_name(name: str) -> tuple[str, Rows | None]:
    """Return (name of the tensor, which of its rows this is; None: all)."""
    found = _ROWS.fullmatch(name)
    if found is None:
        return name, None
    return found[1], tuple(map(int, re.split("[:,]", found[2])))


def index_of(rows: Rows) -> tuple[slice, ...]:
    """Return what takes these rows out of their tensor, as a view."""
    return tuple(map(slice, rows[::2], rows[1::2]))


def shape_of(rows: Rows, shape: Sequence[int]) -> tuple[int, ...]:
    """Return the shape of these rows of a tensor of that shape."""
    leading = [one.stop - one.start for one in index_of(rows)]
    return (*leading, *shape[len(leading) :])


def shape_up_to(rows: Rows, shape: Sequence[int]) -> tuple[int, ...]:
    """Return the shape of a tensor whose last part these rows are; `shape`: of that part."""
    return (*rows[1::2], *shape[len(rows) // 2 :])


def cut_large(shapes: Mapping[str, Sequence[int]], fragments: int) -> dict[str, list[str]]:
    """Return names of the parts of those tensors that must be cut for fragments of equal size.

    These are the largest ones, 1, 2, 4 and so on, until that is enough. Each is cut into as many
    parts as there are fragments, if that leaves `LEAST_PART` elements.

    Args:
        shapes: of all tensors, by name.
    """
    sizes = {name: math.prod(shape) for name, shape in shapes.items()}
    best: tuple[float, dict[str, list[str]]] = (math.inf, {})
    for cuts in _ways_to_cut(shapes, fragments):
        left = {name: size for name, size in sizes.items() if name not in cuts}
        left |= {part: _size(part, shapes) for names in cuts.values() for part in names}
        load = max(sum(left[n] for n in names) for names in balanced_fragments(left, fragments))
        if load < best[0]:
            best = load, cuts
        if load * fragments <= MOST_LOAD * sum(sizes.values()):
            break
    return best[1]


def _ways_to_cut(
    shapes: Mapping[str, Sequence[int]], fragments: int
) -> Iterator[dict[str, list[str]]]:
    """Those with few parts first."""
    yield {}
    by_size = sorted(shapes, key=lambda name: (-math.prod(shapes[name]), name))
    for within_rows in (False, True):
        parts = {name: _parts(name, shapes[name], fragments, within_rows) for name in by_size}
        largest = [name for name in by_size if len(parts[name]) > 1]
        count = 0
        while count < len(largest):
            count = max(1, 2 * count)
            yield {name: parts[name] for name in largest[:count]}


def _parts(name: str, shape: Sequence[int], fragments: int, within_rows: bool) -> list[str]:
    """`within_rows`: where they are too few for equal parts, each gives the same number of parts,
    and all together a multiple of `fragments`."""
    most = max(1, math.prod(shape) // LEAST_PART)
    count, (rows, *inner) = min(fragments, most), shape or (1,)
    blocks = [""]  # what is cut, each into `count` parts
    while within_rows and inner and 0 < len(blocks) * rows <= most:
        if math.ceil(rows / count) * count <= MOST_LOAD * rows:
            break
        blocks = [f"{block}{row}:{row + 1}," for block in blocks for row in range(rows)]
        count, (rows, *inner) = count // math.gcd(count, rows), inner
    count = max(1, min(count, rows, most // len(blocks)))
    edges = list(itertools.pairwise(index * rows // count for index in range(count + 1)))
    return [f"{name}[{block}{first}:{after}]" for block in blocks for first, after in edges]


def _size(part: str, shapes: Mapping[str, Sequence[int]]) -> int:
    name, rows = split_name(part)
    assert rows is not None  # a part has them
    return math.prod(shape_of(rows, shapes[name]))


def join_rows(tensors: Mapping[str, Tensor], names: Iterable[str]) -> dict[str, Tensor]:
    """Return the tensors with those that were cut in one piece.

    Args:
        names: all there are; a tensor of which a part is missing (it was frozen) is left out.
    """
    parts: dict[str, list[tuple[Rows, str]]] = {}
    for name in names:
        whole, rows = split_name(name)
        if rows is not None:
            parts.setdefault(whole, []).append((rows, name))
    found = {name: tensor for name, tensor in tensors.items() if split_name(name)[1] is None}
    for whole, own in parts.items():
        if all(name in tensors for _, name in own):
            rows, last = max(own)
            flat = torch.cat([tensors[name].flatten() for _, name in sorted(own)])
            found[whole] = flat.view(shape_up_to(rows, tensors[last].shape))
    return found


# --------------------------------------------------------------------- the division


def balanced_fragments(sizes: Mapping[str, int], fragments: int) -> list[list[str]]:
    """Divide tensors into fragments of about equal size, and return each fragment's names.

    The tensors are taken by descending size, and then by name. Each is appended to the fragment
    that is smallest so far, or to the first of several such fragments.

    Args:
        sizes: Give the number of elements of each tensor by its name. List tied tensors once.
        fragments: This many fragments are made, or fewer if there are fewer tensors.
    """
    count = min(fragments, len(sizes))
    parts: list[list[str]] = [[] for _ in range(count)]
    loads = [0] * count
    for name in sorted(sizes, key=lambda name: (-sizes[name], name)):
        # an empty fragment before one that holds only tensors without elements
        target = min(range(count), key=lambda index: (loads[index], bool(parts[index]), index))
        parts[target].append(name)
        loads[target] += sizes[name]
    return parts


def layer_fragments(sizes: Mapping[str, int], fragments: int) -> list[list[str]]:
    """Contiguous blocks of layers; the blocks' numbers of layers differ by at most 1.

    A layer is everything up to the first integer in the dotted name (`blocks.3`); tensors without
    one form layers by module (`embed`, `norm`), in the order in which they come.
    """
    return _in_runs(_layers(sizes), fragments)


def strided_fragments(sizes: Mapping[str, int], fragments: int) -> list[list[str]]:
    """Layer i (as in `layer_fragments`) goes to fragment i mod P."""
    layers = _layers(sizes)
    count = min(fragments, len(layers))
    return [list(itertools.chain(*layers[index::count])) for index in range(count)]


def tensor_fragments(sizes: Mapping[str, int], fragments: int) -> list[list[str]]:
    """Tensors in name order, cut into P runs whose counts differ by at most 1."""
    return _in_runs([[name] for name in sorted(sizes)], fragments)


def _in_runs(units: Sequence[list[str]], fragments: int) -> list[list[str]]:
    count = min(fragments, len(units))
    parts: list[list[str]] = [[] for _ in range(count)]
    for index, names in enumerate(units):
        parts[index * count // len(units)] += names
    return parts


def check_partition(parts: list[list[str]], sizes: Mapping[str, int], source: str) -> None:
    """Raise ValueError where a fragment is empty, or a tensor is missing, unknown or in two places:
    a fragmentation may be the user's own.

    Args:
        source: who made it, for the message.
    """
    placed = sorted(name for part in parts for name in part)
    empty = [index for index, part in enumerate(parts) if not part]
    if empty or placed != sorted(sizes):
        twice = sorted({name for name in placed if placed.count(name) > 1})
        missing, unknown = sorted(set(sizes) - set(placed)), sorted(set(placed) - set(sizes))
        raise SettingError(
            f"{source} gave no partition: empty fragments {empty}, missing tensors {missing}, "
            f"unknown {unknown}, placed twice {twice}. Put every tensor into exactly one fragment."
        )


def _layers(names: Mapping[str, int]) -> list[list[str]]:
    """Group names by layer, layers in order of first appearance."""
    layers: dict[str, list[str]] = {}
    for name in names:
        layers.setdefault(_layer_of(name), []).append(name)
    return list(layers.values())


def _layer_of(name: str) -> str:
    parts = name.split(".")
    for position, part in enumerate(parts):
        if part.isdecimal():
            return ".".join(parts[: position + 1])
    return ".".join(parts[:-1]) or name
