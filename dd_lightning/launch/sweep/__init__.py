"""Sweeps (`-m`), which can be given again and go on where they were.

A job of a sweep is its resolved configuration, not its number. So the same command with the same
`hydra.sweep.dir`, also with values added, skips what has finished. A job that failed or was cut
short is played anew, or with `launcher.resume=last` continued from its checkpoints.

`folders.py` gives each job its folder, `jobs.py` prepares a job there, and `whole.py` has what
concerns all jobs.
"""
