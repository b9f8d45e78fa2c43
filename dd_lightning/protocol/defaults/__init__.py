"""Decides what `auto` stands for in the algorithm's settings.

`automatic.py` chooses once, from the model and the run's length. `merge_choice.py` chooses the rule
of each merge, within the time that `merge_cost.py` predicts.
"""
