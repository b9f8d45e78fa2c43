"""What a run leaves behind: its tape, and what is made from it (summary, loggers, live view)."""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
