"""Neither threads nor reading bfloat16 directly change a byte of what a learner sends or holds."""

import pytest
import torch

from dd_lightning.algorithm.sums import PIECE, Difference
from dd_lightning.learner import transfers
from dd_lightning.protocol.messages import Contribution, TensorInfo
from dd_lightning.transport.payload import PayloadCodec, encode_values

pytestmark = pytest.mark.unit
SHAPES = {"large": (2 * PIECE // 64 + 5, 64), "small": (7, 3)}


def drawn(seed, dtype=torch.float32):
    draw = torch.Generator().manual_seed(seed)
    return {n: torch.randn(s, generator=draw).bfloat16().to(dtype) for n, s in SHAPES.items()}


def codec_of(name, threads):
    return PayloadCodec([TensorInfo(*one) for one in SHAPES.items()], [list(SHAPES)], name, threads)


@pytest.mark.parametrize("name", ["int8", "int4", "int2", "int1", "bf16", "topk"])
def test_an_upload_is_that_of_one_thread_in_float32(name, monkeypatch):
    if name.startswith("int"):
        monkeypatch.setattr(Difference, "put", lambda *_: pytest.fail("the weights were copied"))
    found = []
    for threads, dtype in ((1, torch.float32), (3, torch.float32), (3, torch.bfloat16)):
        upload = Contribution(None, drawn(0, dtype), drawn(1, dtype), owed=drawn(2, torch.bfloat16))
        found.append((codec_of(name, threads).encode(upload).payload, upload.left_out))
        assert found[-1][0] == found[0][0]
        torch.testing.assert_close(found[-1][1], found[0][1], rtol=0, atol=0)


def test_a_download_makes_the_syncers_values():
    held = encode_values(drawn(0))
    change, expected = codec_of("auto", 1).change(held, drawn(1))
    assert codec_of("auto", 3).changed(0, held, change.payload, change.data) == expected


def test_threads_copy_every_span(monkeypatch):
    monkeypatch.setattr(transfers, "SPAN", 100_000)
    transfers._copy_on_host(targets := drawn(0), drawn(1), threads=3)
    torch.testing.assert_close(targets, drawn(1), rtol=0, atol=0)
