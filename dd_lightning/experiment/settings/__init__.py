"""Turns a command line into the settings of the syncer and of each site, or into a refusal.

`settings.py`, one folder up, checks the composed tree. Nothing here imports torch.
"""
