"""What every run goes through, be it simulated or real, and wherever its processes are.

`supervisor` keeps jobs going by the policy of `restarts`. `course` takes a run from its start to
its end, `view` shows it meanwhile, and `finish` writes what has happened.
"""
