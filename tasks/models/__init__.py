"""Pretraining with the field's libraries: transformers, open_clip and torchvision."""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
