"""Shared by the tasks: shards with a manifest, a build-once cache, a resumable shard stream, the
datamodule over them."""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
