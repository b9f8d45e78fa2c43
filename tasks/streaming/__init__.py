"""DataModules that read text and images where they lie, with nothing prepared first."""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach(
    __name__,
    submod_attrs={
        "datamodule": ["StreamDataModule"],
        "images": ["CaptionStreamDataModule", "ClassStreamDataModule"],
        "sources": ["class_names"],
        "text": ["TextStreamDataModule"],
    },
)
