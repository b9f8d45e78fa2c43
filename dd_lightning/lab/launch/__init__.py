"""Runs a whole experiment: starts its processes, watches them, ends them.

`settings` checks the configuration, `run` plays a run, `starter` starts its processes,
`supervision` restarts them, `finish` writes what happened. `learner` and `evaluator` are the main
programs of two of the processes. On a cluster an engine starts and restarts them: `cluster` says
how such a run goes, `slurm` and `ray_tasks` tell the engine, and `head` is the syncer's job.
"""

import lazy_loader

from dd_lightning.compatibility.moved_modules import with_moved_modules

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
__getattr__ = with_moved_modules(__name__, __getattr__)
