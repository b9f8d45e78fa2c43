"""File formats, a module for each. `table.py` lists them, and `choice.py` picks a folder's."""
