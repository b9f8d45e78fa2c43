from .datamodule import TextDataModule as TextDataModule
from .gpt import GPT as GPT
from .module import GPTModule as GPTModule
from .module import OptimizerConfig as OptimizerConfig
from .moe_module import MoEModule as MoEModule
from .prepare import TextData as TextData
from .settings import GPTConfig as GPTConfig
from .settings import MoEConfig as MoEConfig
