"""What the default "auto" of three options infers from a script.

An explicit value of the option switches each inference off. Add none: whatever else is read from a
script's code may only choose a warning.
"""
