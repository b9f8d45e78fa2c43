"""Checks that tell the user when a script does something that the run cannot follow."""
