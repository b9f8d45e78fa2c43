"""Planned faults: what fails, whose, when; and how it is made to fail."""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
