"""What a run's jobs ask of Slurm or Ray, and the scripts and tasks that start them there.

The engines that submit them are `slurm.py` and `ray_tasks.py`, one folder up.
"""
