"""Planned faults: what fails, whose, when; and how it is made to fail."""
