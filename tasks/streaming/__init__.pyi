from .datamodule import StreamDataModule as StreamDataModule
from .images import CaptionStreamDataModule as CaptionStreamDataModule
from .images import ClassStreamDataModule as ClassStreamDataModule
from .sources import class_names as class_names
from .text import TextStreamDataModule as TextStreamDataModule
