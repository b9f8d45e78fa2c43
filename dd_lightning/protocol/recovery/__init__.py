"""Decides whose weights count after the syncer was away, or has lost its latest merges.

Begin with `lineage.py`, which has the invariant: the tokens in a fragment never fall, except by a
rollback. `survivors.py` chooses the learners that a recovery merge takes, and `waiting.py` those
for which it waits.
"""
