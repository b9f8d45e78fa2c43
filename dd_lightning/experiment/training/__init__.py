"""Gives a task its Trainer, its data slot, its length in steps and its validation.

Learners, the evaluator and the data-parallel baseline share these rules.
"""
