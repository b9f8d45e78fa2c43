"""Runs on Slurm or Ray, whose jobs meet in a folder that all nodes share.

On the login node, `cluster` submits and watches a run through an `Engine`: `slurm` or `ray_tasks`.
Inside each job the supervisor restarts crashes, through the backend `slurm_job` or `ray_jobs`. The
syncer's job runs `head`, which learns from `exit_codes` how the other jobs have ended.
"""
