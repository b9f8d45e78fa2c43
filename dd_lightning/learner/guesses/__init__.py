"""What the default "auto" of three options infers from a script.

Scripts of earlier releases rely on these inferences, and an explicit value of the option switches
each off. Add none: whatever else is read from a script's code may only choose a warning.
"""
