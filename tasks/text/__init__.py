"""Language modelling on bytes: a GPT LightningModule and a webdataset LightningDataModule."""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach(
    __name__,
    submod_attrs={
        "datamodule": ["TextDataModule"],
        "gpt": ["GPT"],
        "module": ["GPTModule", "OptimizerConfig"],
        "moe_module": ["MoEModule"],
        "prepare": ["TextData"],
        "settings": ["GPTConfig", "MoEConfig"],
    },
)
