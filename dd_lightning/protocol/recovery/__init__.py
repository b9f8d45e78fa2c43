"""Decides whose weights count after the syncer was away, or has lost its latest merges.

Begin with `lineage.py`, which has the invariant: the tokens in a fragment never fall, except by a
rollback. `survivors.py` has the learners' parts in a recovery, and `course.py` begins and ends one.
`sources.py` chooses the learners that it takes, and `waiting.py` those for which it waits.
"""
