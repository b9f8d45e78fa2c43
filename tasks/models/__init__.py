"""Pretraining with the field's libraries: transformers, open_clip and torchvision."""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach(
    __name__,
    submod_attrs={
        "base": ["PretrainingModule"],
        "causal_lm": ["CausalLMModule"],
        "classifier": ["ClassifierModule"],
        "clip": ["CLIPModule"],
        "vlm": ["VLMModule"],
    },
)
