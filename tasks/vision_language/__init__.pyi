from .datamodule import VisionLanguageDataModule as VisionLanguageDataModule
from .module import VisionLanguageModule as VisionLanguageModule
from .names import Tokenizer as Tokenizer
from .prepare import VisionLanguageData as VisionLanguageData
