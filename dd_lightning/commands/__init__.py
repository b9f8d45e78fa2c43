"""The commands of `dd-lightning` that a run needs, wherever it runs."""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
