"""Decides how far the run is, so that learners of any speed follow one schedule.

`progress.py` has the position, and `corrections.py` sends it to the `follower.py` of a learner that
strays. `sizes.py` has each learner's share of the training. `learner/clock/` moves the learning
rates to that position.
"""
