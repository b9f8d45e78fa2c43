"""The inner optimizer that suits learners best: Muon for matrices, AdamW for everything else.

Learners train on small batches of their own, whose gradients are noisy. Muon's steps suffer less
from that than AdamW's, see docs/results.
"""

from __future__ import annotations

import functools
import re
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain
from typing import Any

import torch
from torch import Tensor, nn
from torch.distributed import ProcessGroup
from torch.nn.parallel import DistributedDataParallel
from torch.optim import AdamW, Muon, Optimizer
from torch.utils.hooks import RemovableHandle

from dd_lightning.algorithm.checks import DEFAULT_AVERAGE_PATTERN
from dd_lightning.algorithm.fragments import canonical_name, embedding_names
from dd_lightning.algorithm.owners import as_matrices, on_owners
from dd_lightning.algorithm.structure import blocks_of, head_names, hidden_matrices, matrix_shape
from dd_lightning.errors import SettingError

ALIGNED = 8  # divides the sides of batched matrices; others would be rounded differently than alone


class WideMuon(Muon):
    """torch's Muon, in float32 on a CPU: it takes 16 bits, in which most CPUs are 4 to 40 times
    slower. Its state is the same.

    It also steps parameters that FSDP2 shards, which torch's refuses. Each matrix is orthogonalized
    by one rank (`owners.py`), while its momentum stays where the parameter is. And it takes weights
    of three dimensions as a stack of matrices (experts), and those of four as a convolution's
    flattened kernels.
    """

    def __init__(self, params: Iterable[Any], *args: Any, **options: Any) -> None:
        super().__init__([torch.empty(0, 0, dtype=torch.float32)], *args, **options)
        self.param_groups = []  # torch's constructor refuses more than two dimensions
        self.replicas: OrderedDict[int, dict[Tensor, ProcessGroup]] = OrderedDict()  # by handle
        given = list(params)
        for group in given if given and isinstance(given[0], dict) else [{"params": given}]:
            self.add_param_group(group)

    @torch.no_grad()
    def step(self, closure: None = None) -> None:
        """One step."""
        replicas = dict(chain(*(shared.items() for shared in self.replicas.values())))
        for group in self.param_groups:
            lr = float(group["lr"])
            trained = [one for one in group["params"] if one.grad is not None]
            direction = functools.partial(self._direction, group)
            orthogonalize = functools.partial(_orthogonalize, group)
            for parameter, move in on_owners(trained, direction, orthogonalize, replicas):
                _, *sides = as_matrices(parameter.shape)
                length = 0.2 * max(sides) ** 0.5  # adjust_lr_fn="match_rms_adamw"
                parameter.mul_(1 - lr * group["weight_decay"]).add_(move, alpha=-lr * length)

    def _direction(self, group: dict[str, Any], parameter: Any) -> Tensor:
        """Update a parameter's momentum, and return what is to be orthogonalized."""
        state, gradient, momentum = self.state[parameter], parameter.grad, group["momentum"]
        if "momentum_buffer" not in state:
            state["momentum_buffer"] = torch.zeros_like(gradient)
        buffer = state["momentum_buffer"].lerp_(gradient, 1 - momentum)
        move: Tensor = gradient.lerp(buffer, momentum) if group["nesterov"] else buffer
        return move.to(torch.float32 if move.device.type == "cpu" else torch.bfloat16)


def _orthogonalize(group: dict[str, Any], stack: Tensor) -> Tensor:
    """Orthogonalize a stack of weights of one shape, with the settings of a parameter group."""

    def iterate(matrices: Tensor) -> Tensor:
        return _orthogonal(matrices, group["ns_coefficients"], group["ns_steps"], group["eps"])

    _, *sides = as_matrices(stack.shape[1:])
    are_experts = stack.ndim == 4
    each = torch.vmap(iterate) if are_experts else iterate
    if all(side % ALIGNED == 0 for side in sides):
        found: Tensor = each(stack.reshape(-1, *sides))
    else:
        found = torch.stack([each(one if are_experts else one.flatten(1)) for one in stack])
    return found.reshape(stack.shape)


def _orthogonal(
    matrix: Tensor, coefficients: tuple[float, float, float], steps: int, eps: float
) -> Tensor:
    """Bring the singular values of a matrix, or of a batch, near 1 by Newton-Schulz iterations."""
    a, b, c = coefficients
    add_product = torch.addmm if matrix.ndim == 2 else torch.baddbmm
    is_tall = matrix.shape[-2] > matrix.shape[-1]
    found: Tensor = matrix / matrix.norm(dim=(-2, -1), keepdim=True).clamp(min=eps)
    found = found.mT if is_tall else found
    for _ in range(steps):
        products = found @ found.mT
        change = add_product(products, products, products, beta=b, alpha=c)
        found = add_product(found, change, found, beta=a)
    return found.mT if is_tall else found


class MuonWithAdamW(Optimizer):
    """Combines Muon and AdamW in one optimizer, as Lightning's automatic optimization needs.

    Args:
        matrices: Muon trains these. `WideMuon` handles those with more than two dimensions.
        others: AdamW trains these parameters or parameter groups.
        lr: This is Muon's learning rate. Its updates are scaled to the size of AdamW's, so weight
            decay and schedules carry over.
        adamw_lr, betas: These are AdamW's learning rate and betas.
        weight_decay: It applies to the matrices, and to the groups that set none of their own.
        momentum, nesterov: These apply to Muon. A loaded checkpoint overrides them.
    """

    def __init__(
        self,
        matrices: Iterable[nn.Parameter],
        others: Iterable[nn.Parameter] | Iterable[dict[str, Any]],
        lr: float = 2e-2,
        adamw_lr: float = 8e-3,
        betas: tuple[float, float] = (0.9, 0.95),
        weight_decay: float = 0.1,
        momentum: float = 0.95,
        nesterov: bool = True,
    ) -> None:
        if not 0 <= momentum < 1:
            raise SettingError(f"Muon's momentum is {momentum!r}; allowed: 0 <= momentum < 1.")
        self._muon = WideMuon(
            matrices,
            lr=lr,
            weight_decay=weight_decay,
            momentum=momentum,
            nesterov=nesterov,
            adjust_lr_fn="match_rms_adamw",
        )
        self._adamw = AdamW(others, lr=adamw_lr, betas=betas, weight_decay=weight_decay)
        super().__init__([*self._muon.param_groups, *self._adamw.param_groups], {})

    def add_param_group(self, group: dict[str, Any]) -> None:
        """Of AdamW, unless it says otherwise: what is unfrozen later."""
        defaults = {} if "ns_steps" in group else self._adamw.defaults
        super().add_param_group(defaults | group)

    def share_among(self, ranks: ProcessGroup, parameters: Iterable[Tensor]) -> RemovableHandle:
        """Divide Muon's work on these parameters among ranks that have the same gradients of them.

        All of these ranks must then step together, until the handle is removed. A learner calls
        this itself, and so does `muon` for a model in DDP. Shards of FSDP2 need no call.
        """
        handle = RemovableHandle(self._muon.replicas)
        self._muon.replicas[handle.id] = dict.fromkeys(parameters, ranks)
        return handle

    @torch.no_grad()
    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """One step of both."""
        loss = None
        if closure is not None:
            with torch.enable_grad():
                loss = closure()
        # groups and state are ours: a checkpoint that was loaded has replaced them
        self._muon.param_groups = [group for group in self.param_groups if "ns_steps" in group]
        self._adamw.param_groups = [group for group in self.param_groups if "betas" in group]
        self._muon.state = self._adamw.state = self.state
        self._muon.step()
        self._adamw.step()
        return loss


def muon(
    module: nn.Module, matrices: Sequence[nn.Parameter] | None = None, **options: Any
) -> MuonWithAdamW:
    """Return an optimizer that trains a module with Muon and AdamW.

    Muon trains the hidden matrices, convolution kernels and stacked experts. AdamW trains the
    embeddings, the heads and everything else. Norms and biases have no weight decay.

    Args:
        matrices: Give the parameters for Muon, if you want to choose them yourself.
        options: These go to `MuonWithAdamW`. Its default learning rates suit models below a million
            parameters. For others, set `lr` and `adamw_lr` to what you would use with AdamW.

    Raises:
        ValueError: The module has no such matrix, as under FSDP1, which flattens parameters.
    """
    matrices = hidden_matrices(module) if matrices is None else matrices
    if not matrices:
        raise SettingError(
            "Muon found no matrix to train: it works on matrices and kernels that are no "
            'embedding or head. Under inner="fsdp" use "fsdp2", which does not flatten them; else '
            "use torch.optim.AdamW."
        )
    optimizer = MuonWithAdamW(matrices, _adamw_groups(module, matrices), **options)
    for ddp in module.modules():
        if isinstance(ddp, DistributedDataParallel):
            named = ddp.module.named_parameters()
            averaged = (one for name, one in named if name not in ddp.parameters_to_ignore)
            optimizer.share_among(ddp.process_group, averaged)
    earlier = [
        [chosen, *(group["params"] for group in _adamw_groups(module, chosen))]
        for chosen in _other_choices(module)
    ]
    optimizer.register_load_state_dict_pre_hook(functools.partial(_regroup_as_saved, earlier))
    return optimizer


def _adamw_groups(module: nn.Module, matrices: Iterable[nn.Parameter]) -> list[dict[str, Any]]:
    taken = set(map(id, matrices))
    rest = [p for p in module.parameters() if p.requires_grad and id(p) not in taken]
    groups: list[dict[str, Any]] = [
        {"params": [p for p in rest if p.ndim >= 2]},
        {"params": [p for p in rest if p.ndim < 2], "weight_decay": 0.0},
    ]
    return [group for group in groups if group["params"]] or groups[:1]


def _other_choices(module: nn.Module) -> Iterator[list[nn.Parameter]]:
    """Yield the other choices of Muon's matrices with which a checkpoint may have been saved."""
    trained = {canonical_name(n): p for n, p in module.named_parameters() if p.requires_grad}
    by_name = {name for name in trained if re.search(DEFAULT_AVERAGE_PATTERN, name)}
    for heads in (head_names(module, by_order=True), by_name):
        excluded = embedding_names(module) | heads
        yield [p for name, p in trained.items() if p.ndim == 2 and name not in excluded]
    in_blocks = chain(*(block.named_parameters() for block in blocks_of(module)))
    yield [p for name, p in in_blocks if p.requires_grad and matrix_shape(name, p.shape)]


def _regroup_as_saved(
    earlier: list[list[list[nn.Parameter]]], optimizer: Optimizer, saved: dict[str, Any]
) -> None:
    """A checkpoint goes on with the groups that it has."""
    if _fits([group["params"] for group in optimizer.param_groups], saved):
        return
    if groups := next((one for one in earlier if _fits(one, saved)), None):
        optimizer.param_groups = [{"params": list(group)} for group in groups]


def _fits(groups: list[list[nn.Parameter]], saved: dict[str, Any]) -> bool:
    """Whether an optimizer's saved state is of such groups, by their sizes and shapes."""
    indices = [group["params"] for group in saved["param_groups"]]
    return list(map(len, groups)) == list(map(len, indices)) and all(
        moment.shape == parameter.shape
        for parameter, index in zip(chain(*groups), chain(*indices), strict=True)
        for name, moment in saved["state"].get(index, {}).items()
        if name in ("momentum_buffer", "exp_avg")
    )
