"""Applies the changes with which a run goes on, and brings a run to another machine.

`configuration/permissions.py` declares which settings may change.
"""
