"""A learner that holds the first weights gets them without their bytes."""

from __future__ import annotations

import pytest
import torch

from dd_lightning.protocol.messages import Fragment, TensorInfo
from dd_lightning.transport.own_weights import with_own_bytes, without_bytes
from dd_lightning.transport.payload import PayloadCodec, PayloadError, encode_values
from dd_lightning.transport.versions import ReceivedVersions

pytestmark = pytest.mark.unit


@pytest.mark.parametrize("name", ["none", "int4"])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_a_learner_puts_its_own_copy_in_place_of_the_bytes(name, dtype):
    codec, weights = PayloadCodec([TensorInfo("w", (5,))], [["w"]], name), torch.arange(5).to(dtype)
    whole = encode_values({"w": weights})
    message = Fragment(
        generation=1, fragment=0, version=(1, 0), round=(1, 0), merged_upto=None,
        payload=whole.payload,
    )  # fmt: skip
    header, sent = without_bytes(message)
    assert sent.data.nbytes == header.payload.num_bytes == 0

    def received(kept: torch.Tensor) -> torch.Tensor:
        return ReceivedVersions().take(codec, *with_own_bytes(header, sent.data, {"w": kept}))["w"]

    assert torch.equal(received(weights), weights.float())
    with pytest.raises(PayloadError, match="checksum"):
        received(weights + 1)
