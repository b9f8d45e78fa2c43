"""Tokens per second and model FLOPs utilization (MFU) of a learner."""

from __future__ import annotations

import logging
import math
import re
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from typing import Any

import torch
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils.flop_counter import flop_registry

log = logging.getLogger(__name__)
# Dense TFLOP/s in bfloat16 by the data sheets, for the whole name that the driver reports. A part
# of a name is not enough: an L40S is no L4, and a MIG slice no whole device.
PEAK_TFLOPS = {
    r"NVIDIA (H100 \d+GB HBM3|H200|GH200 \d+GB?( HBM3e?)?)": 989,
    r"NVIDIA H[12]00 NVL": 835,
    r"NVIDIA H100 PCIe": 756,
    r"NVIDIA B200": 2250,
    r"NVIDIA GB200": 2500,
    r"NVIDIA A100(-(SXM4|PCIE)-\d+GB| 80GB PCIe)": 312,
    r"NVIDIA A40": 150,
    r"NVIDIA A10": 125,
    r"NVIDIA L40S": 362,
    r"NVIDIA L40": 181,
    r"NVIDIA L4": 121,
    r"NVIDIA RTX A6000": 155,
    r"NVIDIA GeForce RTX 4090": 165,
    r"NVIDIA GeForce RTX 3090": 71,
    r"AMD Instinct MI3(00|25)X": 1307,
}


def peak_flops(device: torch.device, precision: str) -> float | None:
    """Return the FLOP/s of one device's tensor cores, or None if they are unknown or unused."""
    if device.type == "cpu":
        return None
    name = torch.cuda.get_device_name(device) if device.type == "cuda" else device.type
    bits = precision.partition("-")[0]
    is_tf32 = bits == "32" and torch.get_float32_matmul_precision() != "highest"
    for pattern, tflops in PEAK_TFLOPS.items():
        if re.fullmatch(pattern, name) and (is_tf32 or bits in ("bf16", "16")):
            peak = tflops / 2 if is_tf32 else tflops
            log.info("mfu is a share of %g TFLOP/s, the peak of %s in %s", peak, name, precision)
            return 1e12 * peak
    log.warning(
        "no MFU is logged: set task.module.peak_tflops to the peak of %s in %s", name, precision
    )
    return None


class FlopCounter(TorchDispatchMode):
    """Adds up the FLOPs of this thread's matrix products, convolutions and attention.

    It uses the formulas of torch's `FlopCounterMode`, but not its hooks on every module of the
    process, and has its own for attention and for the grouped products of a mixture of experts.
    `total` is what has run, `backward` what the gradients of that will take.
    """

    def __init__(self) -> None:
        super().__init__()
        self.total = self.backward = 0
        self.failure = ""  # why the count is incomplete, if it is

    def __torch_dispatch__(
        self,
        func: Any,
        types: Any,
        args: Sequence[Any] = (),
        kwargs: Mapping[str, Any] | None = None,
    ) -> Any:
        result = func(*args, **(kwargs or {}))
        operator = getattr(func, "overloadpacket", func)
        operator = torch.ops.aten.addmm if operator is torch.ops.aten.addmm_ else operator
        try:
            if flops := _flops(operator, args, kwargs or {}, result):
                self.total += flops
                self.backward += flops * _gradients(str(operator), args)
        except Exception as error:  # a formula that does not know these shapes must not end a run
            self.failure = f"{operator}: {error!r}"
        return result


def _flops(operator: Any, args: Sequence[Any], kwargs: Mapping[str, Any], result: Any) -> int:
    """Return the FLOPs of one call, or 0 for an operator that is not counted."""
    name = str(operator)
    if "grouped_mm" in name:  # each row goes through one expert
        return int(2 * math.prod(args[0].shape) * args[1].shape[-1])
    if name.startswith("aten._scaled_dot_product") and "backward" not in name:
        # Up to torch 2.11, its own formula refuses fewer key heads than query heads.
        query, key, value = (tensor.shape for tensor in args[:3])
        return int(2 * math.prod(query[:-1]) * key[-2] * (query[-1] + value[-1]))
    if operator in flop_registry:
        return int(flop_registry[operator](*args, **kwargs, out_val=result))
    return 0


def _gradients(operator: str, args: Sequence[Any]) -> int:
    """Return how many products of the same size the backward pass makes.

    It makes one for each factor that needs a gradient.
    """
    if not torch.is_grad_enabled() and "grouped_mm" not in operator:  # a custom one turns it off
        return 0
    needs = [arg.requires_grad for arg in args[:3] if isinstance(arg, Tensor)]
    if "attention" in operator:
        return 2 if any(needs) else 0
    # The first argument of addmm and its like is the bias, which is no factor.
    return sum(needs[1:] if "add" in operator else needs[:2])


class Speedometer:
    """Measures one rank's rate between two reports, and never waits for the device in between.

    The model FLOPs of a batch are those of the first one's forward and backward pass. Recomputed
    activations do not count.

    Args:
        peak: the device's peak FLOP/s. If None, no MFU is reported.
        trained_share: the fraction of the weights that get a gradient, from which the backward
            FLOPs are estimated. If None, they are counted for each operator.
        counting: makes a context for the forward and backward pass of the counted batch.
    """

    def __init__(
        self,
        peak: float | None,
        trained_share: float | None = None,
        clock: Callable[[], float] = time.perf_counter,
        counting: Callable[[], AbstractContextManager[None]] = nullcontext,
    ) -> None:
        self._counting = counting
        self._peak = peak
        self._trained_share = trained_share
        self._clock = clock
        self._batch_flops: float | None = None
        self._eager = ExitStack()
        self.restart()

    def restart(self) -> None:
        """Forget the time and the batches so far."""
        self._since_s = self._clock()
        self._batches = 0
        self._tokens: int | Tensor = 0

    @contextmanager
    def forward(self, tokens: int | Tensor) -> Iterator[None]:
        """Wrap a batch's forward pass to count its tokens and, for the first batch, its FLOPs."""
        self._batches += 1
        self._tokens = self._tokens + tokens
        if self._peak is None or self._batch_flops is not None:
            yield
            return
        # until `end_batch`: a checkpointed block must be recomputed as it was computed
        self._eager.enter_context(torch.compiler.set_stance("force_eager"))
        self._eager.enter_context(self._counting())
        with FlopCounter() as counter:
            yield
        if counter.failure:
            log.warning("no MFU is logged: the FLOPs cannot be counted (%s)", counter.failure)
            self._peak = None
        share = self._trained_share
        backward = counter.backward if share is None else (1 + share) * counter.total
        self._batch_flops = counter.total + backward

    def drop_mfu(self) -> None:
        """Report no MFU from now on: the batch that was counted does not stand for the others."""
        if self._peak is not None:
            log.warning("no MFU is logged: batches of conversations differ in their FLOPs")
        self._peak = None

    def end_batch(self) -> None:
        """Allow compiled code again after counting FLOPs. Call this after each backward pass."""
        self._eager.close()

    def report(self, ranks: int) -> dict[str, float]:
        """Return `tokens_per_s` and, if known, `mfu`, and restart the measurement.

        All ranks are taken to be as fast as this one.
        """
        tokens = float(self._tokens)
        seconds = self._clock() - self._since_s
        rates = {"tokens_per_s": ranks * tokens / seconds}
        if self._peak is not None and self._batch_flops is not None:
            rates["mfu"] = self._batches * self._batch_flops / seconds / self._peak
        self.restart()
        return rates
