"""Decides which contributions enter a round, and books what its merge has made or lost.

`rounds.py`, one folder up, opens and closes the round. The arithmetic is in `algorithm/`.
"""
