"""Keeps a learner's steps, schedulers and learning rates at the run's position.

`protocol/clock/` decides that position. Begin with `pacing.py`, which uses the other files.
"""
