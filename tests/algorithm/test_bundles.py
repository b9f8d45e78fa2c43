"""Tensors in a bundle get the bytes and the weights that each of them gets alone."""

import functools
from dataclasses import replace

import pytest
import torch
from msgspec import structs

from dd_lightning.algorithm import few_bits, rounding
from dd_lightning.algorithm.bundles import bundles_of, packed, runs_of
from dd_lightning.algorithm.checks import CODECS, resolve
from dd_lightning.algorithm.merge import merge_buffers
from dd_lightning.protocol.layout import build_layout
from dd_lightning.protocol.messages import Contribution, TensorInfo
from dd_lightning.transport.payload import PayloadCodec, PayloadError, require_finite
from tests.syncer_jobs import config_of, contribution, job, module_with

pytestmark = pytest.mark.unit
SHAPES = [(), (3,), (40_001,), (255,), (0,), (257,), (16, 33), (9, 4001), (7, 5, 3, 3), (8, 64)]
TENSORS = [TensorInfo(f"layer{index}.weight", shape) for index, shape in enumerate(SHAPES)]
NAMES = [info.name for info in TENSORS]


@pytest.fixture(params=["numpy", "compiled"])
def kernels(request, monkeypatch):
    for module in (few_bits, rounding):
        monkeypatch.setattr(module, "_compiled", functools.cache(module._compiled.__wrapped__))
    if request.param == "compiled":
        monkeypatch.setattr(PayloadCodec, "is_compiled", property(lambda codec: codec.makes_up))
        for module in (few_bits, rounding):
            module.for_full_rows(True)


def drawn(seed, scale=1.0):
    generator = torch.Generator().manual_seed(seed)
    return {info.name: scale * torch.randn(info.shape, generator=generator) for info in TENSORS}


@pytest.mark.parametrize("name", ["int8", "int4", "int1", "bf16"])
def test_an_upload_has_the_bytes_of_each_tensor(name, kernels):
    values = drawn(0)
    anchor = drawn(1)
    values[NAMES[1]] = values[NAMES[1]].bfloat16()
    codec = PayloadCodec(TENSORS, [NAMES], name)
    sent = codec.encode(Contribution(None, values, anchor))
    alone = resolve("codec", name, CODECS)
    chunks = {name: alone.encode(anchor[name] - values[name]) for name in NAMES}
    assert bytes(sent.data) == b"".join(chunks.values())
    decoded = codec.decode(0, sent.payload, sent.data)
    for info in TENSORS:
        assert decoded[info.name].equal(alone.decode(chunks[info.name], info.shape, torch.float32))


def merged(codec, rule, dtypes, threads=1):
    """Return the weights after three merges, and the last one's result. One learner lags behind."""
    outer = {"lr": 0.7, "momentum": 0.9}
    config = config_of(fragments=1, codec=codec, merge=rule, outer=outer, max_norm_ratio=None)
    layout = build_layout(TENSORS, config.algorithm)
    config = structs.replace(config, merge_threads=threads)
    module = module_with(layout, drawn(0), config, None, lambda: True)
    optimizer = module.configure_optimizers()
    payloads = PayloadCodec(layout.tensors, layout.fragments, codec)
    versions = []
    owed = {}
    for version in range(3):
        held = module.merger.published[0].values
        versions.append({name: held[name].to(dtypes.get(name, torch.float32)) for name in held})
        uploads = []
        for learner, base in enumerate((version, version, max(0, version - 1))):
            moves = drawn(10 * version + learner + 1, 0.1)
            anchor = versions[base]
            values = {name: anchor[name] + moves[name].to(anchor[name].dtype) for name in anchor}
            upload = contribution(str(learner), 0, {}, base=(1, base))
            anchor = anchor if payloads.sends_deltas else None
            made = Contribution(upload.header, values, anchor, owed=owed.get(learner))
            sent = payloads.encode(made)
            owed[learner] = made.left_out
            header = structs.replace(upload.header, payload=sent.payload)
            opened = payloads.open(0, sent.payload, sent.data)
            uploads.append(replace(upload, header=header, values=opened))
        result = module.merger.merge(job(0, (1, version + 1), *uploads), optimizer).result
    return module.state_dict(), result


@pytest.mark.parametrize(
    ("codec", "rule"),
    [("int4", "whitened_average"), ("int2", "average"), ("none", "average"), ("int4", "rda")],
)
def test_a_merge_gives_each_tensor_the_weights_that_it_gets_alone(
    codec, rule, kernels, monkeypatch
):
    dtypes = {NAMES[3]: torch.bfloat16}
    together, result = merged(codec, rule, dtypes, threads=2)
    monkeypatch.setattr("dd_lightning.algorithm.bundles.PIECE", 0)  # no tensor fits into a bundle
    alone, expected = merged(codec, rule, dtypes)
    torch.testing.assert_close(together, alone, rtol=0, atol=0)
    assert result.digest == expected.digest
    for field in ("agreement", "cosine", "outer_norm", "outer_step"):
        assert getattr(result, field) == pytest.approx(getattr(expected, field), rel=1e-5)
    assert dict(result.norms) == pytest.approx(dict(expected.norms), rel=1e-6)


def test_the_tensor_that_is_not_finite_is_named():
    values = drawn(0)
    values[NAMES[5]][-1] = torch.nan
    codec = PayloadCodec(TENSORS, [NAMES], "int4")
    sent = codec.encode(Contribution(None, values, drawn(1)))
    with pytest.raises(PayloadError, match=NAMES[5]):
        require_finite(codec.open(0, sent.payload, sent.data))


def test_buffers_are_merged_as_each_pair_is_alone():
    def norms(seed):
        return {
            name.replace("weight", f"running_{kind}"): value.abs()
            for index, kind in enumerate(("mean", "var"))
            for name, value in drawn(2 * seed + index).items()
        }

    sent = [norms(seed) for seed in range(3)]
    del sent[1]["layer3.running_var"]
    together = merge_buffers(sent, [1, 2, 4])
    for layer in (name.removesuffix("weight") for name in NAMES):
        own = [{name: values[name] for name in values if layer in name} for values in sent]
        alone = merge_buffers(own, [1, 2, 4])
        torch.testing.assert_close({name: together[name] for name in alone}, alone, rtol=0, atol=0)


def test_neighbours_in_memory_are_one_run_only_within_one_storage():
    memory = bytearray(32)
    first, second = (
        torch.frombuffer(memory, dtype=torch.float32, count=4, offset=at) for at in (0, 16)
    )
    assert list(map(len, runs_of([first, second]))) == [4, 4]
    flat = packed([first, second]).fill_(1)
    assert len(runs_of([first, second])) == 1 and second.sum() == 4
    assert packed([first, second]).data_ptr() == flat.data_ptr()


def test_a_thousand_small_tensors_make_few_bundles():
    assert len(bundles_of({str(index): torch.empty(10, 100) for index in range(1000)})) == 4
