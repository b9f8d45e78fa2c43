"""What a learner uses of Lightning, from the package that this process uses."""

from __future__ import annotations

from typing import TYPE_CHECKING

from dd_lightning.lightnings import PACKAGES, package_in_use

__all__ = [
    "Callback",
    "DDPStrategy",
    "DeepSpeedStrategy",
    "DistributedSamplerWrapper",
    "EarlyStopping",
    "FSDPPrecision",
    "FSDPStrategy",
    "LambdaCallback",
    "LightningModule",
    "ModelCheckpoint",
    "ModelParallelStrategy",
    "ParallelStrategy",
    "SIGTERMException",
    "SingleDeviceStrategy",
    "Strategy",
    "StrategyRegistry",
    "TorchCheckpointIO",
    "Trainer",
    "TrainerFn",
    "XLAStrategy",
    "_CheckpointConnector",
    "_interrupt",
    "_update_dataloader",
    "saving",
]

if TYPE_CHECKING or package_in_use() == PACKAGES[0]:
    from lightning.fabric.plugins import TorchCheckpointIO
    from lightning.fabric.utilities.distributed import DistributedSamplerWrapper
    from lightning.pytorch import Callback, LightningModule, Trainer
    from lightning.pytorch.callbacks import EarlyStopping, LambdaCallback, ModelCheckpoint
    from lightning.pytorch.core import saving
    from lightning.pytorch.plugins.precision import FSDPPrecision
    from lightning.pytorch.strategies import (
        DDPStrategy,
        DeepSpeedStrategy,
        FSDPStrategy,
        ModelParallelStrategy,
        ParallelStrategy,
        SingleDeviceStrategy,
        Strategy,
        StrategyRegistry,
    )
    from lightning.pytorch.strategies.xla import XLAStrategy
    from lightning.pytorch.trainer.call import _interrupt
    from lightning.pytorch.trainer.connectors.checkpoint_connector import _CheckpointConnector
    from lightning.pytorch.trainer.states import TrainerFn
    from lightning.pytorch.utilities.data import _update_dataloader
    from lightning.pytorch.utilities.exceptions import SIGTERMException
else:
    from lightning_fabric.plugins import TorchCheckpointIO
    from lightning_fabric.utilities.distributed import DistributedSamplerWrapper
    from pytorch_lightning import Callback, LightningModule, Trainer
    from pytorch_lightning.callbacks import EarlyStopping, LambdaCallback, ModelCheckpoint
    from pytorch_lightning.core import saving
    from pytorch_lightning.plugins.precision import FSDPPrecision
    from pytorch_lightning.strategies import (
        DDPStrategy,
        DeepSpeedStrategy,
        FSDPStrategy,
        ModelParallelStrategy,
        ParallelStrategy,
        SingleDeviceStrategy,
        Strategy,
        StrategyRegistry,
    )
    from pytorch_lightning.strategies.xla import XLAStrategy
    from pytorch_lightning.trainer.call import _interrupt
    from pytorch_lightning.trainer.connectors.checkpoint_connector import _CheckpointConnector
    from pytorch_lightning.trainer.states import TrainerFn
    from pytorch_lightning.utilities.data import _update_dataloader
    from pytorch_lightning.utilities.exceptions import SIGTERMException
