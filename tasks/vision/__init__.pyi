from .datamodule import VisionDataModule as VisionDataModule
from .module import VisionModule as VisionModule
from .prepare import VisionData as VisionData
from .settings import ResNetConfig as ResNetConfig
from .settings import ViTConfig as ViTConfig
