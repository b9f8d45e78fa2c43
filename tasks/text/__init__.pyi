from .datamodule import TextDataModule as TextDataModule
from .gpt import GPT as GPT
from .module import GPTModule as GPTModule
from .moe_module import MoEModule as MoEModule
