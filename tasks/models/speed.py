"""Tokens per second and model FLOPs utilization (MFU) of a learner."""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any

import torch
from lightning.fabric.utilities.throughput import get_available_flops
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils.flop_counter import flop_registry

log = logging.getLogger(__name__)


def peak_flops(device: torch.device, precision: str) -> float | None:
    """FLOP/s of one device by Lightning's table of data sheets; None if it is not listed."""
    if device.type == "cpu":
        return None
    dtypes = {"bf16": torch.bfloat16, "16": torch.float16, "64": torch.float64}
    peak = get_available_flops(device, dtypes.get(precision.partition("-")[0], torch.float32))
    if peak is None:
        log.warning("no MFU is logged: set task.module.peak_tflops to this device's peak")
    return peak


class FlopCounter(TorchDispatchMode):
    """Adds up the FLOPs of this thread's matrix products, convolutions and attention.

    It uses the formulas of torch's `FlopCounterMode`, but not its hooks on every module of the
    process, and also knows attention on a CPU and the grouped products of a mixture of experts.
    """

    def __init__(self) -> None:
        super().__init__()
        self.total = 0

    def __torch_dispatch__(
        self,
        func: Any,
        types: Any,
        args: Sequence[Any] = (),
        kwargs: Mapping[str, Any] | None = None,
    ) -> Any:
        result = func(*args, **(kwargs or {}))
        operator = getattr(func, "overloadpacket", func)
        if operator in flop_registry:
            self.total += flop_registry[operator](*args, **(kwargs or {}), out_val=result)
        elif operator is torch.ops.aten._scaled_dot_product_flash_attention_for_cpu:
            query, key = args[:2]
            self.total += 4 * query.numel() * key.shape[-2]
        elif "grouped_mm" in str(operator):  # each row goes through one expert
            self.total += 2 * math.prod(args[0].shape) * args[1].shape[-1]
        return result


class Speedometer:
    """Measures one rank's rate between two reports, and never waits for the device in between.

    The model FLOPs of a batch are those of the first forward pass, times three for the backward
    pass (two where nearly all weights are frozen). Recomputed activations do not count.

    Args:
        peak: FLOP/s of the device; None: no MFU.
        trained_share: of the weights, those that get a gradient.
    """

    def __init__(
        self,
        peak: float | None,
        trained_share: float,
        clock: Callable[[], float] = time.perf_counter,
    ) -> None:
        self._peak, self._passes, self._clock = peak, 2 + trained_share, clock
        self._batch_flops: float | None = None
        self._eager = ExitStack()
        self.restart()

    def restart(self) -> None:
        """Forget the time and the batches so far."""
        self._since_s, self._batches = self._clock(), 0
        self._tokens: int | Tensor = 0

    @contextmanager
    def forward(self, tokens: int | Tensor) -> Iterator[None]:
        """Context of the forward pass of a batch with so many tokens."""
        self._batches += 1
        self._tokens = self._tokens + tokens
        if self._peak is None or self._batch_flops is not None:
            yield
            return
        # until `end_batch`: a checkpointed block must be recomputed as it was computed
        self._eager.enter_context(torch.compiler.set_stance("force_eager"))
        with FlopCounter() as counter:
            yield
        self._batch_flops = self._passes * counter.total

    def end_batch(self) -> None:
        """Call after each backward pass. Only the batch that is counted runs uncompiled."""
        self._eager.close()

    def report(self, ranks: int) -> dict[str, float]:
        """`tokens_per_s` of all ranks, taken to be as fast as this one, and `mfu`; then restart."""
        tokens = float(self._tokens)
        seconds = self._clock() - self._since_s
        rates = {"tokens_per_s": ranks * tokens / seconds}
        if self._peak is not None and self._batch_flops is not None:
            rates["mfu"] = self._batches * self._batch_flops / seconds / self._peak
        self.restart()
        return rates
