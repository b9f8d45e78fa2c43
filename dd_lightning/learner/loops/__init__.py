"""Connects the training frameworks to a `Learner`.

The files `trainer_*.py` serve `hooks.py`, one folder up, which has the hooks of Lightning's
Trainer. A rule that holds for every loop belongs into the `Learner`, and not here.
"""
