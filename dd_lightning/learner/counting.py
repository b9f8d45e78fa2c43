"""What a learner counts of its training: optimizer steps that really happened, tokens, seconds."""

from __future__ import annotations

import dataclasses
import hashlib
import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from dd_lightning.errors import SettingError
from dd_lightning.learner.checks.guard import guarded
from dd_lightning.learner.shards import local_part
from dd_lightning.learner.transfers import LateNumbers

ATTENTION_MASK, INPUT_IDS = "attention_mask", "input_ids"
DIGEST_BATCHES, DIGEST_ELEMENTS = 4, 4096  # a digest has so many batches, so much of each tensor
DIGEST_STEPS = 50  # at most, for those batches to be seen and their sums to come from the device


@dataclass(slots=True)
class StepClock:
    """A step lasts from the end of the one before (the first: from its own start) to its end, less
    pauses (validation) and waits. Data loading and the boundary count as stepping."""

    seconds_stepping: float = 0.0
    _mark: float | None = None  # end of the last step, moved on by what is left out
    _left_out_since: float | None = None

    def begin(self, now: float) -> None:
        """A batch starts; only the first one matters."""
        if self._mark is None:
            self._mark = now

    def leave_out(self, now: float) -> None:
        """From here on time is not stepping (until `resume`)."""
        if self._left_out_since is None:
            self._left_out_since = now

    def resume(self, now: float) -> None:
        """Time is stepping again."""
        if self._left_out_since is not None and self._mark is not None:
            self._mark += now - self._left_out_since
        self._left_out_since = None

    def end(self, now: float) -> float:
        """An inner step has ended; its seconds."""
        self.resume(now)
        assert self._mark is not None  # a batch starts before its step ends
        seconds, self._mark = now - self._mark, now
        self.seconds_stepping += seconds
        return seconds


class TokenCounter:
    """Order: the module's `count_tokens(batch)`, else the strategy's `tokens` callable, else the
    attention mask's sum, else the number of elements of `input_ids`, else the batch size."""

    def __init__(self, module: Any, tokens: Callable[[Any], int] | None) -> None:
        own = getattr(module, "count_tokens", None)
        self._count = own if callable(own) else tokens
        if callable(own) and tokens is not None:
            warnings.warn(
                "tokens=... has no effect: the module's own count_tokens(batch) comes first.",
                stacklevel=3,
            )
        self._warned = False

    def __call__(self, batch: Any) -> int | Tensor:
        """Tokens of one micro-batch: a tensor where they are counted on a device, which `check` is
        to see once it is known. Raises as `check`."""
        given = self._guess(batch) if self._count is None else self._count(batch)
        return given if isinstance(given, Tensor) and not given.is_cpu else self.check(given)

    @staticmethod
    def check(given: Any) -> int:
        """Raises ValueError for a negative or fractional count."""
        count = int(given)
        if count != given or count < 0:
            raise SettingError(
                f"the token count of a batch is {given!r}; allowed: an integer >= 0. Correct "
                "count_tokens(batch) of the module, or what is given as tokens=..."
            )
        return count

    def _guess(self, batch: Any) -> int | Tensor:
        size = guarded("the number of tokens in a batch", None, _size_of, batch)
        if size is None and not self._warned:
            self._warned = True
            warnings.warn(
                f"no token count for a batch of {type(batch).__name__}: counting 1. Give the "
                "module a count_tokens(batch) method, or the strategy tokens=callable.",
                stacklevel=3,
            )
        return 1 if size is None else size


def batch_of(args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
    """The arguments of a forward pass, as a batch whose tokens can be counted."""
    if not args or ATTENTION_MASK in kwargs or INPUT_IDS in kwargs:
        return kwargs
    return args[0] if len(args) == 1 else args


def tensors_of(batch: Any) -> Iterator[Tensor]:
    """Its tensors that have dimensions, depth first."""
    if isinstance(batch, Tensor):
        yield from [batch] if batch.dim() else []
        return
    if isinstance(batch, Mapping):
        batch = list(batch.values())
    elif dataclasses.is_dataclass(batch):
        batch = [getattr(batch, field.name, None) for field in dataclasses.fields(batch)]
    for item in batch if isinstance(batch, list | tuple) else ():
        yield from tensors_of(item)


def _size_of(batch: Any) -> int | Tensor | None:
    if isinstance(batch, Mapping):
        mask, ids = batch.get(ATTENTION_MASK), batch.get(INPUT_IDS)
        if isinstance(mask, Tensor) and mask.dim() < 4:  # else it is of pairs of positions
            if not mask.is_floating_point():
                return mask.sum()
            return torch.where((mask < 0).any(), mask == 0, mask > 0).sum()  # additive, or weights
        if isinstance(ids, Tensor):
            return ids.numel()
    return next((tensor.size(0) for tensor in tensors_of(batch)), None)


class BatchDigest:
    """A digest of a process's first batches, by which the syncer finds learners with the same data.
    The device is not waited for."""

    def __init__(self) -> None:
        self.is_over = False
        self._coming, self._sums = LateNumbers(), list[int]()
        self._batches = self._added = self._steps = 0

    def add(self, batch: Any) -> None:
        """The next batch; those after the first few cost nothing."""
        if self.is_over or self._batches == DIGEST_BATCHES:
            return
        self._batches += 1
        guarded("whether the learners' batches differ", None, self._add, batch)

    def _add(self, batch: Any) -> None:
        for tensor in tensors_of(batch):
            if tensor.layout != torch.strided or tensor.is_nested or tensor.is_meta:
                continue
            flat = local_part(tensor.detach()).reshape(-1)
            some = flat[:: 1 + flat.numel() // DIGEST_ELEMENTS]
            if some.numel():
                dense = some.clone(memory_format=torch.contiguous_format).view(torch.uint8)
                places = torch.arange(1, dense.numel() + 1, device=dense.device)
                self._coming.add((dense * places).sum())
                self._added += 1

    def take(self) -> str:
        """After a step: the digest, once it is complete; else, and ever after, ""."""
        self._sums += self._coming.take()
        self._steps += 1
        is_complete = self._batches == DIGEST_BATCHES and len(self._sums) == self._added
        self.is_over = is_complete or self._steps >= DIGEST_STEPS
        if not is_complete or not any(self._sums):
            return ""
        return hashlib.sha256(str(self._sums).encode()).hexdigest()[:16]

    @property
    def is_constant(self) -> bool:
        """Whether the last batch had nothing new, as with a placeholder or a fixed grid."""
        before = len(self._sums) - len(self._sums) // DIGEST_BATCHES
        return set(self._sums[before:]) <= set(self._sums[:before])


class StepCounter:
    """Counts micro-batches and optimizer steps between boundaries.

    A step is real if an optimizer's post-step hook fired and, under automatic optimization, at
    least one `training_step` returned a loss. A fused optimizer's hook fires in steps too that the
    gradient scaler skips: on a CPU its scale must not have dropped. On an accelerator that would
    mean a wait, so there these rare steps count. Tokens of a skipped step count with the next.

    What a device computes (the loss, the sum of an attention mask) is not waited for: it counts
    with the step at whose end it has come, usually the next one.

    Args:
        batches: micro-batches that were drawn in earlier lives.
    """

    def __init__(
        self,
        tokens: TokenCounter,
        optimizers: Sequence[Optimizer],
        scaler: Any,
        *,
        automatic: bool,
        batches: int = 0,
    ) -> None:
        self.batches = batches
        self._tokens, self._automatic = tokens, automatic
        self._given_scaler = scaler
        self._pending_tokens = self._since_step = 0
        self._loss: Any = None
        self._late_tokens, self._late_losses = LateNumbers(), LateNumbers()
        self._counts_late = self.has_seen = False
        self.is_behind = False  # tokens of steps that are done may still be to come
        self._fired = self._has_loss = False
        self._hooks: list[Any] = []
        self.watch(optimizers)

    def watch(self, optimizers: Sequence[Optimizer]) -> None:
        """Count the steps of these optimizers from now on, and of no others."""
        self.close()
        is_fused = any(getattr(opt, "_step_supports_amp_scaling", False) for opt in optimizers)
        groups = [group for optimizer in optimizers for group in optimizer.param_groups]
        is_cpu = all(parameter.is_cpu for group in groups for parameter in group["params"])
        self._scaler = self._given_scaler if is_fused and is_cpu else None
        self._scale = self._current_scale()
        on_step = torch.compiler.disable(self._on_step)
        self._hooks = [opt.register_step_post_hook(on_step) for opt in optimizers]

    def _on_step(self, *_: Any) -> None:
        self._fired = True

    def saw(self, batch: Any, output: Any, tokens: int | Tensor | None = None) -> None:
        """A micro-batch was trained on; its `tokens` are counted unless they are given."""
        self.batches += 1
        self._since_step += 1
        if tokens is None:
            tokens = self._tokens(batch)
        elif not isinstance(tokens, Tensor) or tokens.is_cpu:
            tokens = self._tokens.check(tokens)
        if isinstance(tokens, Tensor):
            self._late_tokens.add(local_part(tokens))
            self._counts_late = True
        else:
            self._pending_tokens += tokens
        self.has_seen = True
        self.saw_loss(output)

    def saw_loss(self, output: Any) -> None:
        """A loss, or a mapping that has one."""
        loss = output.get("loss") if isinstance(output, Mapping) else output
        if isinstance(loss, Tensor):
            self._loss, self._has_loss = local_part(loss.detach()), True

    def has_stepped(self) -> bool:
        """Whether a real step happened since the last call."""
        scale, self._scale = self._scale, self._current_scale()
        dropped = scale is not None and self._scale is not None and self._scale < scale
        stepped = self._fired and not dropped and (self._has_loss or not self._automatic)
        self._fired = self._has_loss = False
        return stepped

    @property
    def step_is_open(self) -> bool:
        """A step has been made whose boundary is still to come."""
        return self._fired

    @property
    def in_the_middle(self) -> bool:
        """Gradients of earlier batches are being accumulated, or their step was skipped."""
        return self._since_step > 0

    def take(self, wait: bool = False) -> tuple[int, float | None]:
        """(tokens since the last real step, the last loss), as far as they are known.

        Args:
            wait: for what a device still computes.
        """
        tokens, self._pending_tokens, self._since_step = self._pending_tokens, 0, 0
        tokens += sum(self._tokens.check(one) for one in self._late_tokens.take(wait))
        self.is_behind = self._counts_late and not wait  # the same on every rank
        if self._loss is not None:
            is_ready = self._loss.is_cpu and not self._loss.dim()  # it is read below, at once
            self._late_losses.add(self._loss.float() if is_ready else self._loss.float().mean())
            self._loss = None
        losses = self._late_losses.take(wait)
        return tokens, losses[-1] if losses else None

    def close(self) -> None:
        """Take the hooks off the optimizers."""
        for hook in self._hooks:
            hook.remove()

    def _current_scale(self) -> float | None:
        enabled = self._scaler is not None and self._scaler.is_enabled()
        return float(self._scaler.get_scale()) if enabled else None
