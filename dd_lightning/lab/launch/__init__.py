"""Runs a whole experiment: starts its processes, watches them, ends them.

`settings` checks the configuration, `run` plays a run, `starter` starts its processes,
`supervision` restarts them, `finish` writes what happened. `learner` and `evaluator` are the main
programs of two of the processes. On a cluster an engine starts and restarts them: `cluster` says
how such a run goes, `slurm` and `ray_tasks` tell the engine, and `head` is the syncer's job.
"""
