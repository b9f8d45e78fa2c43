"""The four fragmentations on small layouts, and their refusals."""

from __future__ import annotations

import pytest
import torch

from dd_lightning.algorithm import balanced_fragments
from dd_lightning.algorithm.checks import FRAGMENTERS, resolve
from dd_lightning.algorithm.fragments import (
    check_partition,
    cut_large,
    join_rows,
    layer_fragments,
    split_name,
    strided_fragments,
    tensor_fragments,
)

pytestmark = pytest.mark.unit
GPT = {
    "wte.weight": 50,
    **{f"blocks.{i}.{name}": size for i in range(4) for name, size in (("qkv", 9), ("fc", 12))},
    "norm.weight": 3,
    "norm.bias": 3,
}


def test_balanced_places_the_largest_first_into_the_lightest():
    sizes = {"c": 4, "a": 4, "b": 7, "d": 3, "e": 1}
    # b to 0, a to 1, c to 1 (4 < 7), d to 0 (7 < 8), e to 1 (8 < 10)
    assert balanced_fragments(sizes, 2) == [["b", "d"], ["a", "c", "e"]]
    # equal sizes go by name, equal loads to the lowest index
    assert balanced_fragments({"z": 1, "y": 1, "x": 1}, 2) == [["x", "z"], ["y"]]


def test_balanced_does_not_depend_on_the_order_of_names():
    assert balanced_fragments(dict(sorted(GPT.items())), 3) == balanced_fragments(GPT, 3)


def test_balanced_fills_every_fragment_even_with_tensors_without_elements():
    assert balanced_fragments({"a": 5, "b": 0, "c": 0}, 3) == [["a"], ["b"], ["c"]]


def test_layer_cuts_contiguous_blocks():
    assert layer_fragments(GPT, 3) == [
        ["wte.weight", "blocks.0.qkv", "blocks.0.fc"],
        ["blocks.1.qkv", "blocks.1.fc", "blocks.2.qkv", "blocks.2.fc"],
        ["blocks.3.qkv", "blocks.3.fc", "norm.weight", "norm.bias"],
    ]


def test_strided_deals_layers_round():
    assert strided_fragments(GPT, 3) == [
        ["wte.weight", "blocks.2.qkv", "blocks.2.fc"],
        ["blocks.0.qkv", "blocks.0.fc", "blocks.3.qkv", "blocks.3.fc"],
        ["blocks.1.qkv", "blocks.1.fc", "norm.weight", "norm.bias"],
    ]


def test_layers_of_two_towers_are_different_layers():
    sizes = {"text.layers.0.w": 1, "image.layers.0.w": 1, "scale": 1, "bias": 1}
    assert strided_fragments(sizes, 4) == [[name] for name in sizes]


def test_tensor_cuts_names_into_equal_runs():
    sizes = {name: 1 for name in "gbdface"}
    assert tensor_fragments(sizes, 3) == [["a", "b", "c"], ["d", "e"], ["f", "g"]]


@pytest.mark.parametrize("strategy", FRAGMENTERS)
def test_more_fragments_than_units_are_lowered(strategy):
    sizes = {"a.weight": 3, "b.weight": 2}
    parts = resolve("fragmentation", strategy, FRAGMENTERS)(sizes, 5)  # warnings are errors
    assert parts == [["a.weight"], ["b.weight"]]


def test_check_partition_names_what_is_wrong():
    sizes = {"a": 1, "b": 1, "c": 1}
    check_partition([["a", "c"], ["b"]], sizes, "mine")
    for parts, message in (
        ([["a"], ["b"]], r"missing tensors \['c'\]"),
        ([["a", "b"], ["b", "c"]], r"placed twice \['b'\]"),
        ([["a", "b", "c", "x"]], r"unknown \['x'\]"),
        ([["a", "b", "c"], []], r"^mine gave no partition: empty fragments \[1\]"),
    ):
        with pytest.raises(ValueError, match=message):
            check_partition(parts, sizes, "mine")


VOCABULARY = {
    "embed": (250_000, 8), **{f"{i}.{name}": (64, 2048) for i in range(24) for name in "ab"}
}  # fmt: skip


def test_tensors_that_would_make_a_fragment_too_large_are_cut_by_rows():
    cuts = cut_large(VOCABULARY, 24)
    assert cuts.keys() == {"embed"}
    rows = [split_name(name) for name in cuts["embed"]]
    assert len(rows) == 24 and {name for name, _ in rows} == {"embed"}
    assert [first for _, (first, _) in rows] == [0, *(after for _, (_, after) in rows[:-1])]
    assert rows[-1][1][1] == 250_000
    # one fragment, or fragments that are equal as it is: nothing is cut
    assert cut_large(VOCABULARY, 1) == {} == cut_large({str(i): (2048, 64) for i in range(24)}, 24)


def test_parts_are_never_small():
    assert cut_large({"a": (2**16 - 1,), "b": (1,)}, 8) == {}
    assert cut_large({"a": (2**16,), "b": (1,)}, 8) == {"a": ["a[0:32768]", "a[32768:65536]"]}
    assert cut_large({"a": (2, 2**16 - 1), "b": ()}, 8) == {"a": ["a[0:1]", "a[1:2]"]}


def test_parts_are_joined_in_their_order_and_only_when_all_are_there():
    whole = torch.arange(24.0).view(12, 2)
    names = ["w[0:2]", "w[2:10]", "w[10:12]", "b"]
    parts = {name: whole[slice(*split_name(name)[1])] for name in reversed(names[:3])}
    joined = join_rows(parts | {"b": whole}, names)
    assert joined.keys() == {"w", "b"} and torch.equal(joined["w"], whole)
    del parts["w[10:12]"]
    assert join_rows(parts | {"b": whole}, names).keys() == {"b"}
