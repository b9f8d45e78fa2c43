"""Serves a learner's session in its exchanges with the syncer.

That covers its join, the threads that encode and decode, its logged values, work that it has saved
while it was offline, and the last download. The regular uploads are in `session.py` and `comm.py`,
one folder up.
"""
