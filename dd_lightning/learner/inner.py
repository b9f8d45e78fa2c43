"""The Lightning strategy that trains inside a learner: which ones can, and what each needs.

`inner_strategy` makes the user's choice an object. `over` names the class that goes before it: the
hooks of every learner, with what that one strategy needs beyond them.
"""

from __future__ import annotations

import contextlib
import functools
import warnings
from collections.abc import Callable, Iterator
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.optim import Optimizer

from dd_lightning.errors import SettingError
from dd_lightning.learner.hooks import LearnerHooks
from dd_lightning.learner.lightning import (
    DDPStrategy,
    DeepSpeedStrategy,
    FSDPPrecision,
    FSDPStrategy,
    ModelParallelStrategy,
    SingleDeviceStrategy,
    Strategy,
    StrategyRegistry,
    XLAStrategy,
)
from dd_lightning.lightnings import package_of, use

ALL_DATA_PARALLEL = "_all_data_parallel"  # attribute of a ModelParallelStrategy made by its name
ON_TRAINERS_DEVICE = "_on_trainers_device"  # attribute of a SingleDeviceStrategy made by its name
_CANNOT: dict[type[Strategy], str] = {
    DeepSpeedStrategy: "its engine steps on copies of the parameters that it keeps to itself, so "
    "that what is merged into the model would be overwritten by the next step. Use "
    'inner="fsdp2" or "fsdp", which shard as its stages 2 and 3 do',
    XLAStrategy: "its processes have no process group of torch.distributed, by which the ranks of "
    "a learner agree. Use one XLA device a learner",
}


# --------------------------------------------------------------------- one class for each strategy


class OverDDP(LearnerHooks, DDPStrategy):
    """`inner="auto"` or "ddp". One process becomes a single device's strategy, without a process
    group or a wrapped module. A user's own class always has them: what it overrides is to run."""

    @property
    def inner_name(self) -> str:
        """Of one process, what it becomes."""
        return super().inner_name if self._is_group else SingleDeviceStrategy.__name__

    @property
    def _is_group(self) -> bool:
        is_lightnings = self.inner_class is DDPStrategy
        return not is_lightnings or self.num_nodes * self.num_processes > 1

    def _configure_launcher(self) -> None:
        """The Trainer has chosen the devices."""
        if self._is_group:
            super()._configure_launcher()
            return
        device = self.root_device
        self._extend(SingleDeviceStrategy)
        vars(self).update(_root_device=device, global_rank=0, local_rank=0, world_size=1)


class OverModelParallel(LearnerHooks, ModelParallelStrategy):
    """FSDP2 and tensor parallelism, as the module's `configure_model` applies them.

    `inner="fsdp2"`: all ranks are one data-parallel dimension.
    """

    _is_group = True  # of one process too: its parameters are sharded tensors
    _in_place = False

    def setup_environment(self) -> None:
        if getattr(self, ALL_DATA_PARALLEL, False):
            self._data_parallel_size = self.num_nodes * self.num_processes
            self._tensor_parallel_size = 1
        super().setup_environment()

    @contextlib.contextmanager
    def state_in_place(self) -> Iterator[None]:
        """What `dump_checkpoint` holds are this rank's slices, not copies of them."""
        self._in_place = True
        try:
            yield
        finally:
            self._in_place = False

    def lightning_module_state_dict(self) -> dict[str, Any]:
        if not self._in_place:
            return super().lightning_module_state_dict()
        assert self.model is not None
        from torch.distributed.checkpoint.state_dict import get_model_state_dict

        return get_model_state_dict(self.model)

    def optimizer_state(self, optimizer: Optimizer) -> dict[str, Any]:
        if not self._in_place:
            return super().optimizer_state(optimizer)
        assert self.model is not None
        from torch.distributed.checkpoint.state_dict import get_optimizer_state_dict

        return get_optimizer_state_dict(self.model, getattr(optimizer, "_optimizer", optimizer))

    @property
    def _writes_folder(self) -> bool:
        return self._save_distributed_checkpoint

    @property
    def _counts_tokens(self) -> bool:
        return self.device_mesh["tensor_parallel"].get_local_rank() == 0


class OverSingleDevice(LearnerHooks, SingleDeviceStrategy):
    """One process. With `inner="single_device"` no sampler is replaced."""

    def connect(self, model: Any) -> None:
        """Made by its name, it is on the device that the Trainer has chosen."""
        super().connect(model)
        if not getattr(self, ON_TRAINERS_DEVICE, False):
            return
        devices = model.trainer._accelerator_connector._parallel_devices
        if len(devices) > 1 and torch.backends.mps.is_available():
            raise SettingError(
                f'the Trainer has {len(devices)} devices, but on a Mac inner="auto" is one '
                'process; give inner="ddp", with accelerator="cpu".'
            )
        self._root_device = devices[0]


class OverFSDP(LearnerHooks, FSDPStrategy):
    """`inner="fsdp"`: FSDP1. Two things work here that Lightning refuses with it: CPUs, for trying
    things out, and `gradient_clip_val` by norm."""

    _is_group = True  # of one process too, which FSDP wraps as well

    @property
    def _writes_folder(self) -> bool:
        return self._state_dict_type == "sharded"

    @property
    def _options(self) -> dict[str, Any]:
        """Of each unit, on CPUs. Lightning gives the device's index, which a CPU has not."""
        return {
            "cpu_offload": self.cpu_offload,
            "mixed_precision": self.mixed_precision_config,
            "sharding_strategy": self.sharding_strategy,
            "device_id": self.root_device,
            **self.kwargs,
        }

    def _setup_model(self, model: nn.Module) -> nn.Module:
        root = self._wrap(model)
        plugin = self.precision_plugin
        if type(plugin).clip_grad_by_norm is FSDPPrecision.clip_grad_by_norm:
            plugin.clip_grad_by_norm = functools.partial(clip_by_norm, root)  # type: ignore[method-assign]
        return root

    def _wrap(self, model: nn.Module) -> nn.Module:
        from torch.distributed.fsdp import FullyShardedDataParallel

        wrapped = any(isinstance(child, FullyShardedDataParallel) for child in model.modules())
        if wrapped or self.root_device.type != "cpu":
            return super()._setup_model(model)
        if self.cpu_offload is not None and self.cpu_offload.offload_params:
            raise SettingError(
                "cpu_offload is on for a learner on CPUs, where torch cannot do it; allowed: off "
                "there, on with GPUs."
            )
        whole = FullyShardedDataParallel(module=model, **self._options)
        options = self.kwargs
        # Lightning does the rest; that the module is wrapped is then no surprise
        self.kwargs = {name: one for name, one in options.items() if name != "auto_wrap_policy"}
        try:
            return super()._setup_model(whole)
        finally:
            self.kwargs = options

    @contextlib.contextmanager
    def model_sharded_context(self) -> Iterator[None]:
        """In which `configure_model` may `wrap` units of its own."""
        if self.root_device.type != "cpu":
            with super().model_sharded_context():
                yield
            return
        from torch.distributed.fsdp import FullyShardedDataParallel
        from torch.distributed.fsdp.wrap import enable_wrap

        with enable_wrap(wrapper_cls=FullyShardedDataParallel, **self._options):
            yield


def clip_by_norm(root: nn.Module, optimizer: Optimizer, clip_val: float) -> None:
    """By FSDP's own way: one norm over all parameters, whose gradients lie in shards.

    Raises:
        ValueError: the optimizer has only some of them, or they are not under one root.
    """
    from torch.distributed.fsdp import FullyShardedDataParallel

    its = {parameter for group in optimizer.param_groups for parameter in group["params"]}
    if not isinstance(root, FullyShardedDataParallel) or any(
        parameter.requires_grad and parameter not in its for parameter in root.parameters()
    ):
        raise SettingError(
            f"gradient_clip_val is {clip_val} under FSDP, which clips all parameters of one root "
            "together; allowed: one optimizer of every trainable parameter, and no units made in "
            'the module itself. Else clip by value (gradient_clip_algorithm="value").'
        )
    root.clip_grad_norm_(clip_val)


class OverUntried(LearnerHooks):
    """Over a class that nobody has tried. What must hold is in the warning of `_of_untried`; what
    can be seen not to hold is refused."""

    @property
    def _is_group(self) -> bool:
        return getattr(self, "world_size", 1) > 1

    def _join(self) -> None:
        self._check()
        super()._join()

    def _check(self) -> None:
        """Raises ValueError."""
        name, module = self.inner_name, self.lightning_module
        if self._is_group and not (dist.is_available() and dist.is_initialized()):
            raise SettingError(
                f"{name} has {self.world_size} ranks but no process group of torch.distributed, by "  # type: ignore[attr-defined]
                "which the ranks of a learner agree; allowed: strategies that make one in "
                "`setup_environment`, or a single process."
            )
        assert module is not None  # connected before any hook
        for own_name, parameter in module.named_parameters():
            if parameter.is_meta or (parameter.numel() == 0 and self._is_group):
                raise SettingError(
                    f"{name} leaves parameter {own_name} without elements on this rank, so it can "
                    "neither be read nor merged; allowed: whole parameters on every rank, "
                    'DTensors, or FSDP\'s. Use inner="fsdp2" to shard.'
                )


# --------------------------------------------------------------------- the user's choice


def _fsdp2() -> Strategy:
    strategy = ModelParallelStrategy()
    setattr(strategy, ALL_DATA_PARALLEL, True)
    return strategy


def _single_device() -> Strategy:
    strategy = SingleDeviceStrategy()
    setattr(strategy, ON_TRAINERS_DEVICE, True)
    return strategy


def _auto() -> Strategy:
    """On a Mac Lightning refuses every DDPStrategy, even one of a single process."""
    if not torch.backends.mps.is_available():
        return DDPStrategy()
    return _single_device()


NAMES: dict[str, Callable[[], Strategy]] = {
    "auto": _auto,
    "ddp": DDPStrategy,
    "ddp_spawn": lambda: DDPStrategy(start_method="spawn"),
    "ddp_find_unused_parameters_true": lambda: DDPStrategy(find_unused_parameters=True),
    "fsdp": FSDPStrategy,
    "fsdp2": _fsdp2,
    "single_device": _single_device,
}


def inner_strategy(inner: Any) -> Strategy:
    """The strategy behind `inner`: the user's own, or a new one by its name here or in Lightning's
    registry. Warns of one that nobody has tried.

    Raises:
        ValueError: no strategy, one that cannot be a learner, or one of the other Lightning.
    """
    if isinstance(inner, str):
        _check_works(_named_class(inner))
        inner = NAMES[inner]() if inner in NAMES else StrategyRegistry.get(inner)
    if package := package_of(type(inner)):
        use(package)
    if not isinstance(inner, Strategy):
        raise _refusal(type(inner).__name__)
    _check_works(type(inner))
    if isinstance(inner, FSDPStrategy) and not inner.kwargs.get("use_orig_params"):
        raise SettingError(
            "inner is FSDPStrategy(use_orig_params=False), which hides the parameters' names and "
            "shapes; allowed: True, the default of FSDPStrategy."
        )
    if issubclass(over(type(inner)), OverUntried):
        warnings.warn(_of_untried(type(inner).__name__), stacklevel=3)
    return inner


def _named_class(name: str) -> type[Strategy]:
    if name in NAMES:
        return Strategy
    if name not in StrategyRegistry:
        raise _refusal(repr(name))
    found = StrategyRegistry[name]["strategy"]
    if not isinstance(found, type):  # ours: a function
        raise _refusal(repr(name))
    return found


def _check_works(kind: type[Strategy]) -> None:
    if issubclass(kind, LearnerHooks):
        raise SettingError(
            "inner is a DecoupledDiLoCoStrategy itself; allowed: the strategy that trains inside "
            "it, as DDPStrategy(...)."
        )
    for cannot, why in _CANNOT.items():
        if issubclass(kind, cannot):
            raise SettingError(f"inner is {kind.__name__}, which cannot be a learner: {why}.")


def _refusal(given: str) -> ValueError:
    classes = ", ".join(kind.__name__ for kind in _OVER)
    return SettingError(
        f"inner is {given}; allowed: {' | '.join(NAMES)}, another name of Lightning's registry, or "
        f"a strategy object: of {classes} or of a class of your own."
    )


def _of_untried(name: str) -> str:
    return (
        f"inner is {name}, with which no learner has been tested. It can be one if (1) parameters "
        "are whole on every rank (or DTensors, or FSDP's) and what is written into them is what "
        "the next step begins from: no copies elsewhere; (2) every rank makes every "
        "optimizer step, through `Strategy.optimizer_step`; (3) several ranks have "
        "torch.distributed's process group before the first batch; (4) checkpoints are Lightning's "
        "one file. Compare a short run with the same one under a single device."
    )


_OVER: dict[type[Strategy], type[LearnerHooks]] = {
    DDPStrategy: OverDDP,
    FSDPStrategy: OverFSDP,
    ModelParallelStrategy: OverModelParallel,
    SingleDeviceStrategy: OverSingleDevice,
}


def over(inner: type[Strategy]) -> type[LearnerHooks]:
    """What goes before Lightning's own strategy, or one of a user's that extends it."""
    lightnings = next(base for base in inner.__mro__ if package_of(base))
    return _OVER.get(lightnings, OverUntried)
