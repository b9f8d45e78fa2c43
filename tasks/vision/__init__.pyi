from .datamodule import VisionDataModule as VisionDataModule
from .module import VisionModule as VisionModule
