"""Decides which part of the data each learner gets, and warns if the learners' data overlap.

No sample reaches the syncer. `learner/data/` applies the slot, and makes the sketches that are
compared here.
"""
