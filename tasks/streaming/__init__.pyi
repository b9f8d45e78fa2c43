from .images import CaptionStreamDataModule as CaptionStreamDataModule
from .images import ClassStreamDataModule as ClassStreamDataModule
from .text import TextStreamDataModule as TextStreamDataModule
