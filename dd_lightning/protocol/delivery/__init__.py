"""Decides who gets each version of a fragment, when, and in which form.

`offers.py` holds a version back until the learner's own work is safe, and `download_plan.py`
chooses its encoding. `downloads.py` sends it. A run's first and last weights have files of their
own.
"""
