"""Watches the health of a run, and keeps a faulty learner from ruining the model.

`guard.py` refuses outliers, and `health.py` decides what becomes of their learner. The other files
watch losses and merges for signs of trouble, and date changes of settings that could explain them.
"""
