"""The tasks' optimizer with warm-up and a schedule, and the settings of a module."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from numbers import Real
from typing import TYPE_CHECKING, Any

from dd_lightning.errors import SettingError

if TYPE_CHECKING:  # else imported where it is used: settings are checked before torch is there
    import lightning.pytorch as pl
    import torch

KINDS = ("adamw", "muon")
SCHEDULES = ("cosine", "wsd", "constant", "linear")
SHAPE = ("schedule", "decay_share", "final_ratio")  # A phase that names one begins a new schedule.
PhasesAt = Callable[[int], Sequence[tuple[int, Mapping[str, Any]]]]


@dataclass(frozen=True, slots=True)
class OptimizerConfig:
    """The optimizer and its learning rate over optimizer steps.

    Args:
        kind: "adamw", or "muon": Muon for matrices, AdamW for the rest.
        lr: peak learning rate of AdamW, reached after `warmup_steps` of linear growth.
        muon_lr: that of Muon.
        schedule: "cosine" falls to `lr * final_ratio` at `total_steps`; "wsd" (warmup, stable,
            decay) stays, and falls there in a line over the last `decay_share` of the steps;
            "constant" stays; "linear" falls in a line.
        total_steps: 0 takes the Trainer's own limit.
        weight_decay: on matrices only; norms are left alone.
        final_ratio: the last learning rate, as a share of the peak.
        decay_share: share of the steps over which "wsd" decays.
        eps: of AdamW.
        muon_momentum: the momentum of Muon.
        muon_nesterov: whether that is Nesterov's momentum.
    """

    lr: float = 4e-3
    schedule: str = "cosine"
    warmup_steps: int = 30
    total_steps: int = 0
    final_ratio: float = 0.1
    weight_decay: float = 0.1
    beta1: float = 0.9
    beta2: float = 0.95
    kind: str = "adamw"
    muon_lr: float = 2e-2
    decay_share: float = 0.2
    eps: float = 1e-8
    muon_momentum: float = 0.95
    muon_nesterov: bool = True

    def __post_init__(self) -> None:
        if self.kind not in KINDS:
            raise SettingError(f"optimizer.kind is {self.kind!r}, allowed are {KINDS}")
        if not isinstance(self.muon_nesterov, bool):
            raise SettingError(
                f"optimizer.muon_nesterov is {self.muon_nesterov!r}, allowed are true and false"
            )
        for name in sorted(self.__dataclass_fields__.keys() - {"kind", "schedule"}):
            if not isinstance(value := getattr(self, name), Real):
                raise SettingError(f"optimizer.{name} is {value!r}, allowed is a number")
        for name in ("lr", "muon_lr", "eps"):
            if not getattr(self, name) > 0:
                raise SettingError(f"optimizer.{name} is {getattr(self, name)!r}, allowed is > 0")
        if self.schedule not in SCHEDULES:
            raise SettingError(f"optimizer.schedule is {self.schedule!r}, allowed are {SCHEDULES}")
        for name in ("warmup_steps", "total_steps", "weight_decay"):
            if getattr(self, name) < 0:
                raise SettingError(f"optimizer.{name} is {getattr(self, name)!r}, allowed is >= 0")
        for name in ("beta1", "beta2", "muon_momentum"):
            if not 0 <= getattr(self, name) < 1:
                raise SettingError(
                    f"optimizer.{name} is {getattr(self, name)!r}, allowed is 0 <= {name} < 1"
                )
        if not 0 <= self.final_ratio <= 1:
            raise SettingError(
                f"optimizer.final_ratio is {self.final_ratio!r}, allowed is 0 <= final_ratio <= 1"
            )
        if not 0 < self.decay_share <= 1:
            raise SettingError(
                f"optimizer.decay_share is {self.decay_share!r}, allowed is 0 < decay_share <= 1"
            )

    def factor(self, step: int, total_steps: int) -> float:
        """Learning rate of the step after `step` finished ones, as a share of `lr`."""
        if step < self.warmup_steps:
            return (step + 1) / self.warmup_steps
        if self.schedule == "constant":
            return 1.0
        if self.schedule == "wsd":
            left = (total_steps - step) / (self.decay_share * total_steps)
            return self.final_ratio + (1 - self.final_ratio) * min(1.0, max(0.0, left))
        progress = (step - self.warmup_steps) / max(1, total_steps - self.warmup_steps)
        if self.schedule == "linear":
            return self.final_ratio + (1 - self.final_ratio) * max(0.0, 1 - progress)
        cosine = 0.5 * (1 + math.cos(math.pi * min(1.0, progress)))
        return self.final_ratio + (1 - self.final_ratio) * cosine


@dataclass(frozen=True, slots=True)
class _Curve:
    """The learning rate in one phase: `level` times a schedule that runs from `origin` on."""

    config: OptimizerConfig
    origin: int = 0
    level: float = 1.0

    def factor(self, step: int, run_steps: int) -> float:
        config = self.config
        total = config.total_steps or run_steps
        if not self.origin:
            return config.factor(step, total)
        length = max(1, total - self.origin)
        config = replace(config, decay_share=min(1.0, config.decay_share * max(1, total) / length))
        return self.level * config.factor(max(0, step - self.origin), length)

    def changed(self, step: int, changes: Mapping[str, Any], run_steps: int) -> _Curve:
        """Return the curve of a phase that begins at `step`. None stands for a field's default.

        A new shape begins at the rate that the run has, unless the phase has a new `lr` too.
        """
        defaults = OptimizerConfig()
        new = {key: getattr(defaults, key) if to is None else to for key, to in changes.items()}
        if "lr" in new and self.config.muon_lr == self.config.lr:
            new.setdefault("muon_lr", new["lr"])
        if not (step and new.keys() & SHAPE):
            return replace(self, config=replace(self.config, **new))
        level = 1.0 if "lr" in new else self.factor(step, run_steps)
        return _Curve(replace(self.config, **{"warmup_steps": 0} | new), step, level)


def _rate_factor(
    config: OptimizerConfig, run_steps: int, phases_at: PhasesAt, rate: str
) -> Callable[[int], float]:
    """Return the function of a `LambdaLR` for the groups whose rate is the field `rate`."""

    def factor(step: int) -> float:
        curve = _Curve(config)
        for first_step, changes in phases_at(step):
            curve = curve.changed(first_step, changes, run_steps)
        return curve.factor(step, run_steps) * (getattr(curve.config, rate) / getattr(config, rate))

    return factor


def optimizer_of(
    module: pl.LightningModule,
    config: OptimizerConfig,
    matrices: Sequence[torch.nn.Parameter] | None = None,
    options: Callable[[torch.nn.Parameter, Mapping[str, Any]], dict[str, Any]] | None = None,
) -> dict[str, Any]:
    """What `configure_optimizers` returns: the optimizer of the trainable parameters, and its rate
    for each step. It follows the module's `phases_at`, which gives for a step the phases that have
    begun: their first steps, and the fields of `config` that they change.

    Args:
        matrices: what Muon trains; None: the hidden matrices of the module.
        options: gives for a weight and its group the options that are to differ, such as `lr`.

    Raises:
        ValueError: a schedule without an end, or Muon without a matrix.
    """
    import torch

    optimizer = _muon(module, config, matrices) if config.kind == "muon" else _adamw(module, config)
    if options is not None:
        groups = optimizer.param_groups
        groups[:] = [part for group in groups for part in _split(group, options)]
    phases_at: PhasesAt | None = getattr(module, "phases_at", None)
    run_steps = max(0, module.trainer.max_steps) if phases_at else 0
    if config.schedule != "constant" and not run_steps:
        run_steps = _total_steps(module, config)
    rates = [
        "lr" if config.kind == "adamw" or "betas" in group else "muon_lr"
        for group in optimizer.param_groups
    ]
    factors = [_rate_factor(config, run_steps, phases_at or (lambda _: ()), rate) for rate in rates]
    schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, factors)
    return {
        "optimizer": optimizer,
        "lr_scheduler": {"scheduler": schedule, "interval": "step"},
    }


def _split(group: dict[str, Any], options: Callable[..., dict[str, Any]]) -> list[dict[str, Any]]:
    """One group for each set of options that its weights have."""
    parts: dict[tuple[Any, ...], dict[str, Any]] = {}
    for weight in group["params"]:
        own = {key: new for key, new in options(weight, group).items() if new != group[key]}
        parts.setdefault(tuple(own.items()), group | own | {"params": []})["params"].append(weight)
    return list(parts.values()) or [group]


def _adamw(module: pl.LightningModule, config: OptimizerConfig) -> torch.optim.Optimizer:
    import torch

    groups = _adamw_groups(module, config)
    return torch.optim.AdamW(groups, config.lr, (config.beta1, config.beta2), config.eps)


def _adamw_groups(module: pl.LightningModule, config: OptimizerConfig) -> list[dict[str, Any]]:
    parameters = [p for p in module.parameters() if p.requires_grad]
    return [
        {"params": [p for p in parameters if p.ndim >= 2], "weight_decay": config.weight_decay},
        {"params": [p for p in parameters if p.ndim < 2], "weight_decay": 0.0},
    ]


def _muon(
    module: pl.LightningModule,
    config: OptimizerConfig,
    matrices: Sequence[torch.nn.Parameter] | None,
) -> torch.optim.Optimizer:
    # not above: a learner is seeded before it imports its task, and would then draw other numbers
    from dd_lightning.algorithm import muon

    betas, decay = (config.beta1, config.beta2), config.weight_decay
    options = {"lr": config.muon_lr, "adamw_lr": config.lr, "betas": betas, "weight_decay": decay}
    options |= {"momentum": config.muon_momentum, "nesterov": config.muon_nesterov}
    if matrices is not None and not matrices:
        raise SettingError(
            "optimizer.kind is 'muon', but the model trains no hidden matrix; allowed "
            "for it is 'adamw'"
        )
    optimizer = muon(module, matrices, **options)
    for group in optimizer.param_groups:
        if "betas" in group:
            group["eps"] = config.eps
    return optimizer


def _total_steps(module: pl.LightningModule, config: OptimizerConfig) -> int:
    if config.total_steps:
        return config.total_steps
    steps = module.trainer.max_steps
    if steps < 0:
        steps = module.trainer.estimated_stepping_batches
    if not 0 < steps < math.inf:
        raise SettingError(
            f"optimizer.schedule={config.schedule} needs to know where it ends, but the Trainer's "
            f"number of steps is {steps}: set Trainer(max_steps=...), optimizer.total_steps, or "
            "optimizer.schedule=constant"
        )
    return int(steps)


def build_config(config: type, name: str, fields: Mapping[str, Any]) -> Any:
    """A dataclass of settings from a mapping.

    Raises:
        ValueError: a field that it does not have, or one with a wrong value.
    """
    allowed = sorted(config.__dataclass_fields__)
    if unknown := sorted(set(fields) - set(allowed)):
        raise SettingError(f"{name} has no field {', '.join(unknown)}; allowed are {allowed}")
    for key, value in fields.items():
        if config.__dataclass_fields__[key].type == "float" and not isinstance(value, Real):
            raise SettingError(f"{name}.{key} is {value!r}, allowed is a number")
    return config(**fields)
