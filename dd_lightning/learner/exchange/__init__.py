"""What a learner exchanges with the syncer beside its regular uploads.

That is its join, its logged values, work that it has saved while it was offline, and the last
download. The regular uploads are in `session.py` and `comm.py`, one folder up.
"""
