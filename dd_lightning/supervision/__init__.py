"""Keeps processes going and ends them in order. It knows nothing of runs, settings or places.

`supervisor` runs jobs by the policy of `restarts`. `processes` says what it needs of a process, and
has the children of this machine, which `forks` starts quickly and `ending` lets save.
"""
