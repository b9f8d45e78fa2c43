"""What the four pretraining tasks share: how a network is built, trained, timed and validated."""

from __future__ import annotations

import functools
from collections import defaultdict
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, ClassVar, TypeVar

import lightning.pytorch as pl
import torch
import torch.distributed as dist
from lightning.pytorch.strategies import FSDPStrategy
from lightning.pytorch.trainer.states import TrainerFn
from torch import Tensor, nn

from dd_lightning.algorithm.checks import check_number
from dd_lightning.algorithm.structure import hidden_matrices
from dd_lightning.errors import SettingError
from dd_lightning.records.utilization import write_mfu
from dd_lightning.tasks.group_losses import SET_NAME
from dd_lightning.tasks.optimizer import OptimizerConfig, build_config, optimizer_of

from . import blocks
from .attention import check_kernel, countable_kernel, use_kernel
from .precision import autocast_experts
from .settings import check_flag
from .speed import Speedometer, peak_flops

Batch = Mapping[str, Tensor]
Sums = dict[str, tuple[Tensor, Tensor | int]]  # by metric: a sum, and the number of its terms
T = TypeVar("T")
ONLY_A_BOUND = (
    "The times and the bill are only lower bounds: training on images is often several times as "
    "slow as its operations suggest. Measure a step, and give it as each site's `step_s`."
)


class PretrainingModule(pl.LightningModule):
    """A LightningModule around a network of another library, which it holds as `model`.

    A task defines `build`, `loss`, `measure` and `count_tokens`. The network exists only after
    `configure_model`, so making the module is cheap, and checks its settings. Training logs
    `train_loss`, `lr`, `grad_norm` (before clipping), `tokens_per_s` and, where it is known, `mfu`.

    Args:
        optimizer: fields of `OptimizerConfig`.
        compile: `torch.compile` each block for training.
        activation_checkpointing: recompute each block's activations in the backward pass.
        peak_tflops: one device's peak TFLOP/s, for the MFU. None looks it up by the device's name.
        tf32: on a GPU, train with TF32 for the products that are in float32.
        attention: the kernel with which a model of transformers trains; None leaves its default.
    """

    export_format: ClassVar[str]  # of `dd-lightning export`, that the network's library loads
    gpu_precision: ClassVar[str] = "bf16-mixed"  # what `trainer.precision=null` is on a GPU
    plan_caveat: ClassVar[str] = ""  # what a plan says about the time that it has counted
    model: Any

    def __init__(
        self,
        optimizer: Mapping[str, Any] | None = None,
        compile: bool = False,
        activation_checkpointing: bool = False,
        peak_tflops: float | None = None,
        tf32: bool = False,
        attention: str | None = None,
    ) -> None:
        super().__init__()
        self.optimizer_config = build_config(OptimizerConfig, "optimizer", optimizer or {})
        self._tf32 = check_flag("tf32", tf32)
        self._matmul_precision: str | None = None  # of the process, before the fit
        self._of_step: dict[str, Any] = {}  # a step's metrics, logged when its batch ends
        # Changes to the network that only training needs. They are applied once, in this order.
        self._for_training: list[Callable[[nn.Module], None]] = []
        self._for_training.append(autocast_experts)
        if attention is not None:
            self._for_training.append(functools.partial(use_kernel, check_kernel(attention)))
        if check_flag("compile", compile):
            self._for_training.append(blocks.compile_blocks)
        if check_flag("activation_checkpointing", activation_checkpointing):
            self._for_training.append(blocks.checkpoint_activations)
        self.recomputations = int(activation_checkpointing)  # further forward passes of a batch
        self._peak = None
        if peak_tflops is not None:
            self._peak = 1e12 * check_number("peak_tflops", peak_tflops, 1e-6)
        self._sums: defaultdict[str, list[float]] = defaultdict(functools.partial(list, (0.0, 0.0)))

    # --- What a task defines ----------------------------------------------------------------------

    def build(self, weights: bool) -> nn.Module:
        """Make the network on the CPU.

        Args:
            weights: False if only its shapes are needed: pretrained files are then not read.
        """
        raise NotImplementedError

    def loss(self, batch: Batch) -> Tensor:
        """Return the training loss of a batch."""
        raise NotImplementedError

    def measure(self, batch: Batch) -> Sums:
        """Return what a validation batch adds to each metric.

        `val_loss` judges the global weights.
        """
        raise NotImplementedError

    def count_tokens(self, batch: Batch) -> int | Tensor:
        """Return the batch's number of tokens, for merge weights, token budgets and throughput."""
        raise NotImplementedError

    def example_forward(self, data: Mapping[str, Any]) -> int:
        """Run the network on a made-up batch of the settings `task.data`, and return its tokens."""
        raise NotImplementedError(f"{type(self).__name__} has no example_forward")

    def summarize(self, means: dict[str, float]) -> dict[str, float]:
        """Return a validation's metrics, from the means of `measure` over batches and ranks."""
        return means

    def group_options(self, name: str, group: Mapping[str, Any]) -> dict[str, Any]:
        """Return the optimizer options in which this weight differs from its parameter group."""
        return {}

    def has_fixed_cost(self, batch: Batch) -> bool:
        """Return whether batches of this kind all take the same FLOPs, as the MFU assumes."""
        return True

    # --- Building ---------------------------------------------------------------------------------

    def configure_model(self) -> None:
        """Build the network, once: in shards under FSDP2 (`ModelParallelStrategy`), else whole."""
        trainer = self._trainer
        if trainer is not None and isinstance(trainer.strategy, FSDPStrategy):
            raise SettingError(
                "learner is fsdp (FSDP1), which this task does not support; allowed: single, ddp, "
                "fsdp2."
            )
        if not hasattr(self, "model"):
            network = self.build(weights=True) if self.device_mesh is None else self._build_shards()
            self.model = network.train(self.training)  # pretrained ones come in eval mode
        while self._for_training and trainer is not None and trainer.state.fn == TrainerFn.FITTING:
            self._for_training.pop(0)(self.model)

    def configure_shapes(self) -> None:
        """Build the network on the meta device instead, to count its weights without memory."""
        with blocks.parameters_on_meta():
            self.model = self.build(weights=False)

    def count_weights(self) -> int:
        """Return the network's number of weights, frozen ones too, without taking their memory."""
        with torch.random.fork_rng(devices=[]), blocks.parameters_on_meta():
            return sum(parameter.numel() for parameter in self.build(weights=False).parameters())

    def example_pass(self, data: Mapping[str, Any]) -> int:
        """Make a forward pass as training would, for `cost.count_batch`, and return its tokens."""
        if blocks.checkpoint_activations in self._for_training:
            blocks.checkpoint_activations(self.model)
        return self.example_forward(data)

    def _build_shards(self) -> nn.Module:
        assert self.device_mesh is not None
        mesh = self.device_mesh["data_parallel"]
        whole = self.build(weights=True) if mesh.get_local_rank() == 0 else None
        with blocks.parameters_on_meta():
            network = self.build(weights=False)
        device = self.trainer.strategy.root_device
        precision = str(self.trainer.precision)
        blocks.shard(network, whole, mesh, device, precision)
        return network

    def configure_optimizers(self) -> Any:
        names = {id(weight): name for name, weight in self.model.named_parameters()}

        def options(weight: nn.Parameter, group: Mapping[str, Any]) -> dict[str, Any]:
            # By group: an AdamW that is made with `fused` unscales its own gradients, and Lightning
            # then refuses to clip them.
            fused = {"fused": True} if "fused" in group and weight.is_cuda else {}
            return fused | self.group_options(names.get(id(weight), ""), group)

        matrices = hidden_matrices(self.model)
        return optimizer_of(self, self.optimizer_config, matrices, options)

    def forward(self, *args: Any, **kwargs: Any) -> Any:
        return self.model(*args, **kwargs)

    # --- Training ---------------------------------------------------------------------------------

    def on_train_start(self) -> None:
        if self._tf32 and self.device.type == "cuda":
            self._matmul_precision = torch.get_float32_matmul_precision()
            torch.set_float32_matmul_precision("high")
        self.on_data_change()

    def on_data_change(self) -> None:
        """Count a batch's FLOPs anew, since a phase may have given it another shape."""
        peak = self._peak or peak_flops(self.device, str(self.trainer.precision))
        self._speed = Speedometer(peak, counting=functools.partial(countable_kernel, self.model))

    def on_train_end(self) -> None:
        if self._matmul_precision is not None:
            torch.set_float32_matmul_precision(self._matmul_precision)

    def training_step(self, batch: Batch, batch_index: int) -> Tensor:
        if not self.has_fixed_cost(batch):
            self._speed.drop_mfu()
        with self._speed.forward(self.count_tokens(batch)):
            loss = self.loss(batch)
        self.log("train_loss", loss.detach(), batch_size=1)
        return loss

    def on_before_optimizer_step(self, optimizer: torch.optim.Optimizer) -> None:
        every = self.trainer.log_every_n_steps  # type: ignore[attr-defined]
        if every and (self.trainer.global_step + 1) % every == 0:
            gradients = [
                parameter.grad for parameter in self.parameters() if parameter.grad is not None
            ]
            norm = torch.nn.utils.get_total_norm(gradients)
            self._of_step = {
                "lr": max(group["lr"] for group in optimizer.param_groups if group["params"]),
                "grad_norm": norm.full_tensor() if hasattr(norm, "full_tensor") else norm,
            }

    def on_train_batch_end(self, outputs: Any, batch: Batch, batch_index: int) -> None:
        self._speed.end_batch()
        trainer = self.trainer
        step_metrics = self._of_step
        self._of_step = {}
        if step_metrics:
            rates = self._speed.report(trainer.world_size)
            self.log_dict(rates | step_metrics, batch_size=1)
            is_learner = hasattr(trainer.strategy, "identity")
            if "mfu" in rates and is_learner and trainer.is_global_zero:
                write_mfu(Path(trainer.default_root_dir), rates["mfu"])

    # --- Validation -------------------------------------------------------------------------------

    def on_validation_epoch_start(self) -> None:
        self._sums.clear()

    def validation_step(self, batch: Batch, batch_index: int, dataloader_idx: int = 0) -> None:
        set_name = batch.get(SET_NAME) if isinstance(batch, Mapping) else None
        for name, (total, count) in self.measure(batch).items():
            for metric in (name, *_of_named_set(name, set_name)):
                self._sums[metric][0] += float(total)
                self._sums[metric][1] += float(count)

    def on_validation_epoch_end(self) -> None:
        ranks = self.from_all_ranks(dict(self._sums))
        means = {}
        for name in sorted({name for sums in ranks for name in sums}):
            totals, counts = zip(*(sums[name] for sums in ranks if name in sums), strict=True)
            if sum(counts):
                means[name] = sum(totals) / sum(counts)
        # equal on all ranks already; without sync_dist Lightning warns that they might not be
        self.log_dict(self.summarize(means), sync_dist=True)

    def on_validation_end(self) -> None:
        if hasattr(self, "_speed"):
            self._speed.restart()  # validation is no part of the training rate

    def from_all_ranks(self, own: T) -> list[T]:
        """Gather a value from every rank of this learner, in order. Every rank must call this."""
        gathered = [own] * self.trainer.world_size
        if len(gathered) > 1:
            dist.all_gather_object(gathered, own)
        return gathered


def _of_named_set(metric: str, set_name: object) -> list[str]:
    """Return the name under which a loss or an accuracy is also logged for one validation set."""
    if set_name is None:
        return []
    if metric == "val_loss":
        return [f"validation_loss_{set_name}"]
    return [f"{metric}_{set_name}"] if metric.endswith("accuracy") else []
