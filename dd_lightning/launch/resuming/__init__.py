"""Applies the changes with which a run goes on, and brings a run to another machine.

A setting's own field declares whether it may change.
"""
