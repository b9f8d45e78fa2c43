"""A learner, and the training loops that can be one."""

import lazy_loader

from dd_lightning.learner.process.workers import protect_workers

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
protect_workers()  # a script may start a loader's workers before it makes its learner
