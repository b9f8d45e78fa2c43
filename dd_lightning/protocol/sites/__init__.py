"""Decides which sites a run expects, why one is absent, and how long the run waits for it.

`attendance.py` has the one list that `status`, the schedule and the run's end read.
"""
