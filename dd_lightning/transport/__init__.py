"""How messages travel: rendezvous, encrypted channels, and the codec of their payloads."""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
