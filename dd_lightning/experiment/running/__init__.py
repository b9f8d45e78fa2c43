"""What every run goes through, be it simulated or real, and wherever its processes are.

`course` takes a run from its start to its end, and supervises its `jobs` with the help of
`attendance`. `view` shows the run meanwhile, and `finish` writes what has happened.
"""
