"""A small model stands in for a large one: the sizes that its payloads have on a simulated link.

The small model is trained, and its own bytes are delivered. The links are charged with the bytes of
a large model that is cut into equal fragments and sent by the same codecs.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable

import torch

from dd_lightning.algorithm import Codec
from dd_lightning.algorithm.checks import CODECS, resolve
from dd_lightning.algorithm.codecs import dtype_from_name
from dd_lightning.experiment.settings.network import Link
from dd_lightning.lab.network.link import BITS_PER_BYTE, Direction, flow_rate_bit_s
from dd_lightning.protocol.layout import as_cut
from dd_lightning.protocol.messages import Join, Message, Payload, StateChunk, TensorInfo, Welcome

MATRIX = (1024, 4096)  # a typical tensor of a large model
TURNS_PER_STEP = 4  # how often connections that share a line take turns on it
LONGEST_TURN_S = 1.0


def element_bytes(codec: Codec, dtype: torch.dtype = torch.float32) -> float:
    """Return the bytes that a codec needs for one element of a large tensor, scales included."""
    return codec.num_bytes(MATRIX, dtype) / math.prod(MATRIX)


class StandIn:
    """Scales simulated payload sizes to those of a model with `parameters` trained elements.

    Args:
        step_s: the duration of an inner step, which sets how finely transfers are simulated.
        say: shows a line to the user.
    """

    def __init__(self, parameters: int, step_s: float, say: Callable[[str], None]) -> None:
        self._parameters = parameters
        self._say = say
        self._turn_s = min(step_s / TURNS_PER_STEP, LONGEST_TURN_S)
        self._codecs: dict[str, Codec] = {name: resolve("codec", name, CODECS) for name in CODECS}
        self._codecs["keyframe"] = self._codecs["int4"]  # they have the same size
        self._joined: tuple[TensorInfo, ...] = ()
        self._trained: dict[str, tuple[int, ...]] = {}  # shapes, as the run's layout cuts them
        self._fragments = 0
        self._scale = 1.0  # elements of the large model for each one of the small model

    def observe(self, message: Message) -> None:
        """Learn the small model's layout from the first join and its answer."""
        if self._fragments:
            return
        if isinstance(message, Join):
            self._joined = message.tensors
        elif isinstance(message, Welcome):
            self._read_layout(message)

    def payload_bytes(self, message: Message, num_bytes: int) -> int:
        """Return the large model's size of the payload of `num_bytes` that `message` describes."""
        if isinstance(message, StateChunk):
            return round(num_bytes * self._scale)
        payload: Payload = message.payload  # type: ignore[attr-defined]
        trained = [part for part in payload.parts if part.name in self._trained]
        if not trained or not num_bytes:
            return num_bytes
        codec = self._codecs[payload.codec]
        dtype = dtype_from_name(max(trained, key=lambda part: part.length).dtype)
        changes = num_bytes / self._own_bytes(payload, codec)  # a download may hold several
        return round(changes * element_bytes(codec, dtype) * self._parameters / self._fragments)

    def chunk_bytes(self, link: Link, direction: Direction, syncer_mbit_s: float | None) -> int:
        """Return the bytes that a connection sends in one turn.

        Every turn is an event, so the proxy's small chunks would make gigabytes slow to simulate.
        """
        bit_s = flow_rate_bit_s(link, direction)
        if syncer_mbit_s is not None:  # there a chunk waits for one of every other connection
            bit_s = min(bit_s, 1e6 * syncer_mbit_s / TURNS_PER_STEP)
        return math.ceil(bit_s / BITS_PER_BYTE * self._turn_s)

    def _own_bytes(self, payload: Payload, codec: Codec) -> int:
        """Return the size of one copy of the payload's tensors. Buffers travel uncompressed."""
        total = 0
        for part in payload.parts:
            dtype = dtype_from_name(part.dtype)
            if part.name in self._trained or part.name in payload.unfrozen:
                total += codec.num_bytes(self._trained.get(part.name, (part.length,)), dtype)
            else:
                total += part.length * dtype.itemsize
        return total

    def _read_layout(self, welcome: Welcome) -> None:
        algorithm = welcome.config["algorithm"]
        tensors = as_cut(self._joined, itertools.chain(*welcome.fragments))
        self._trained = {tensor.name: tensor.shape for tensor in tensors if tensor.is_trained}
        self._fragments = len(welcome.fragments)
        self._scale = self._parameters / sum(map(math.prod, self._trained.values()))
        codec = resolve("algorithm.codec", algorithm["codec"], CODECS)
        self._codecs[codec.name] = codec
        if self._fragments < algorithm["fragments"]:
            self._say(
                f"warning: the small model makes only {self._fragments} of "
                f"{algorithm['fragments']} fragments, so the large model is cut into "
                f"{self._fragments} too. The links carry as many bytes a step, but each transfer "
                "takes longer. A model with more tensors avoids this."
            )
