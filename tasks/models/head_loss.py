"""A language model's head and its cross-entropy, computed for a chunk of tokens at a time.

Whole logits take 12 to 20 bytes for each token and vocabulary entry: more than many models do.

Shapes: B sequences, L tokens of each, N tokens in all, C of a chunk, D the width, V the vocabulary.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable
from typing import Any, NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor, nn

log = logging.getLogger(__name__)
IGNORED = -100  # a label that does not count
CHUNK_LOGITS = 2**24  # at least, so that a small vocabulary needs few chunks


class Prediction(NamedTuple):
    """The summed loss in nats, the number of its tokens, and the experts' balancing loss."""

    total: Tensor
    tokens: Tensor
    balance: Tensor | None


class HeadLoss:
    """Computes the next-token loss of a model of transformers without its whole logits.

    The model's own `forward` runs, with hooks that take the hidden states from its head. The loss
    is computed before that call returns, while FSDP2 has the head's weight gathered.

    The first call checks that the model does nothing to its logits but what its configuration
    says: a factor and a soft cap. If it does more, or its head is no plain linear layer, whole
    logits are used from then on, with a warning.
    """

    def __init__(self) -> None:
        self._is_chunked: bool | None = None  # None: not checked yet

    def __call__(
        self,
        network: Any,
        labels_BL: Tensor,
        z_loss: float = 0.0,
        sparse: bool = False,
        mistakes: list[Tensor] | None = None,
        **inputs: Any,
    ) -> Prediction:
        """Run the network on `inputs`, and return its summed next-token loss.

        Args:
            labels_BL: the labels of the last L positions. As in transformers, they are not shifted.
            z_loss: weight of the mean squared log of the softmax's normalizer.
            sparse: whether to skip positions that predict no label. Finding them synchronizes with
                the device, so this helps only if there are many.
            mistakes: a list that gets a tensor with each sequence's number of labels that were not
                the likeliest. Counting them takes another pass through the head.
        """
        targets_N = F.pad(labels_BL[:, 1:], (0, 1), value=IGNORED).flatten()
        has_label_N = targets_N != IGNORED
        chosen = has_label_N.nonzero()[:, 0] if sparse else slice(None)
        targets_N = targets_N[chosen]
        count = has_label_N.sum()
        z_weight = z_loss * count / max(1, len(targets_N))
        head = network.get_output_embeddings()
        hidden = []

        def rows(values: Tensor) -> Tensor:
            return values[:, -labels_BL.shape[1] :].flatten(0, 1)[chosen]

        def count_mistakes(logits: Iterable[Tensor]) -> None:
            if mistakes is None:
                return
            wrong = torch.zeros_like(has_label_N)
            wrong[chosen] = torch.cat([chunk.argmax(-1) for chunk in logits]) != targets_N
            mistakes[:] = [(wrong & has_label_N).view_as(labels_BL).sum(1)]

        def take_hidden(_: nn.Module, args: tuple[Tensor]) -> Tensor:
            """Keep the head's input, and give the head an empty batch, so it makes no logits."""
            hidden.append(args[0])
            return args[0][:0]

        def add_loss(_: nn.Module, args: Any, output: Any) -> None:
            if self._is_chunked is None:
                self._check(network, output.logits if len(hidden) == 1 else None)
            if self._is_chunked:
                hidden_ND = rows(hidden[0])
                weight_VD = head.weight
                bias_V = head.bias
                factor, cap = _factor_and_cap(network)
                trains = torch.is_grad_enabled()
                output["loss"] = _ChunkedLoss.apply(
                    hidden_ND, weight_VD, bias_V, targets_N, z_weight, factor, cap, trains
                )
                if mistakes is not None:
                    chunks = hidden_ND.split(_chunk_size(weight_VD))
                    count_mistakes(F.linear(chunk, weight_VD, bias_V) for chunk in chunks)

        if self._is_chunked is None and type(head) is not nn.Linear:
            self._check(network, None)
        if self._is_chunked is not False:
            with (
                head.register_forward_pre_hook(take_hidden),
                head.register_forward_hook(lambda *_: _ramp(head)),
                network.register_forward_hook(add_loss, prepend=True),
            ):
                output = network(**inputs, use_cache=False)
            if self._is_chunked:
                return Prediction(output["loss"], count, output.get("aux_loss"))
        # The fallback, with whole logits.
        output = network(**inputs, use_cache=False)
        logits_NV = rows(output.logits).float()
        total = F.cross_entropy(logits_NV, targets_N, reduction="sum")
        if z_loss:
            total = total + z_weight * logits_NV.logsumexp(-1).square().sum()
        count_mistakes([logits_NV])
        return Prediction(total, count, output.get("aux_loss"))

    def _check(self, network: Any, logits: Tensor | None) -> None:
        """Enable the chunked loss only if it post-processes logits exactly as the network does.

        `logits` is the network's output when its head returns the test values of `_ramp`.
        """
        self._is_chunked = False
        if logits is not None:
            ours = _finish(_ramp(network.get_output_embeddings()), *_factor_and_cap(network))
            self._is_chunked = ours.shape == logits.shape and torch.allclose(ours, logits.float())
        if not self._is_chunked:
            log.warning(
                "the head of this %s model is more than a linear layer, so its loss needs the "
                "whole logits; lower task.data.batch_size if memory runs out",
                network.config.model_type,
            )


def _chunk_size(weight_VD: Tensor) -> int:
    """Return the tokens of a chunk: at least D, or reading the weight would dominate the cost."""
    return max(weight_VD.shape[1], CHUNK_LOGITS // len(weight_VD))


def _ramp(head: nn.Linear) -> Tensor:
    """Return fixed test logits for one token, which replace the output of the model's head."""
    options: dict[str, Any] = {"device": head.weight.device, "dtype": torch.float32}
    return torch.linspace(-50, 50, head.out_features, **options)[None, None]


def _factor_and_cap(network: Any) -> tuple[float, float | None]:
    """Return the factor and the soft cap that Cohere, Granite and Gemma apply to their logits.

    LLaVA applies neither.
    """
    config = network.config
    if config.model_type != "llava":
        config = config.get_text_config()
    factor = getattr(config, "logit_scale", None) or 1.0
    divisor = getattr(config, "logits_scaling", None) or 1.0
    return factor / divisor, getattr(config, "final_logit_softcapping", None)


def _finish(logits: Tensor, factor: float, cap: float | None) -> Tensor:
    """Scale the logits by `factor` and apply the soft cap, in place."""
    if cap:
        return logits.mul_(factor / cap).tanh_().mul_(cap)
    return logits if factor == 1 else logits.mul_(factor)


class _ChunkedLoss(torch.autograd.Function):
    """Computes the summed loss and its gradients chunk by chunk, without recomputing logits."""

    @staticmethod
    def forward(
        ctx: Any,
        hidden_ND: Tensor,
        weight_VD: Tensor,
        bias_V: Tensor | None,
        targets_N: Tensor,
        z_weight: Tensor,
        factor: float,
        cap: float | None,
        trains: bool,
    ) -> Tensor:
        wide = torch.promote_types(weight_VD.dtype, torch.float32)

        def gradient_buffer(tensor: Tensor | None, index: int) -> Tensor | None:
            is_needed = trains and ctx.needs_input_grad[index]
            return (
                torch.zeros_like(tensor, dtype=wide) if is_needed and tensor is not None else None
            )

        d_hidden = gradient_buffer(hidden_ND, 0)
        d_weight = gradient_buffer(weight_VD, 1)
        d_bias = gradient_buffer(bias_V, 2)
        device = hidden_ND.device.type
        if torch.is_autocast_enabled(device):
            weight_VD = weight_VD.to(torch.get_autocast_dtype(device))
        total = hidden_ND.new_zeros((), dtype=wide)
        size = _chunk_size(weight_VD)
        for start in range(0, len(hidden_ND), size):
            chunk = slice(start, start + size)
            hidden_CD = hidden_ND[chunk].to(weight_VD.dtype)
            # To save memory, one tensor holds the logits, and then their gradient.
            values_CV = _finish(F.linear(hidden_CD, weight_VD, bias_V).to(wide), factor, cap)
            # The derivative of the soft cap, 1 - tanh^2.
            slope = (values_CV / cap).square_().neg_().add_(1) if cap else None
            total += _to_gradient(values_CV, targets_N[chunk, None], z_weight, factor)
            values_CV = (values_CV if slope is None else values_CV.mul_(slope)).to(weight_VD.dtype)
            if d_hidden is not None:
                d_hidden[chunk] = values_CV @ weight_VD
            if d_weight is not None and values_CV.dtype == wide:
                d_weight.addmm_(values_CV.T, hidden_CD)
            elif d_weight is not None:
                d_weight += values_CV.T @ hidden_CD
            if d_bias is not None:
                d_bias += values_CV.sum(0)
            del values_CV, slope  # before the next chunk's are made
        ctx.save_for_backward(d_hidden, d_weight, d_bias)
        return total

    @staticmethod
    def backward(ctx: Any, *d_total: Tensor) -> tuple[Tensor | None, ...]:
        scaled = (None if tensor is None else tensor * d_total[0] for tensor in ctx.saved_tensors)
        return *scaled, None, None, None, None, None


def _to_gradient(logits_CV: Tensor, targets_C1: Tensor, z_weight: Tensor, factor: float) -> Tensor:
    """Return the summed loss, and overwrite the logits with `factor` times its gradient."""
    has_label = (targets_C1 != IGNORED).to(logits_CV.dtype)
    targets_C1 = targets_C1.clamp(min=0)
    target_logits = logits_CV.gather(1, targets_C1)
    max_logits = logits_CV.amax(1, keepdim=True)
    sums = logits_CV.sub_(max_logits).exp_().sum(1, keepdim=True)
    log_z = sums.log() + max_logits
    logits_CV.mul_(factor * (has_label + 2 * z_weight * log_z) / sums)
    logits_CV.scatter_add_(1, targets_C1, -factor * has_label)
    return (has_label * (log_z - target_logits) + z_weight * log_z.square()).sum()
