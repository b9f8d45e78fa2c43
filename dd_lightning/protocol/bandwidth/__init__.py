"""Decides how a learner takes part over the link that it has.

`links.py` measures the link, and `link_plan.py` chooses the bits and turns that fit it.
`participation.py` combines the result into the one record that the rounds read.
"""
