"""Turns a command line into one typed tree of settings, or into a refusal.

`experiment.py` has the tree's root, and `tree.py` checks it as a whole. Nothing here imports torch.
"""
