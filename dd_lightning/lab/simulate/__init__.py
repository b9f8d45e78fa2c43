"""What a run does or would do, without running it for real.

`run` plays a whole experiment in virtual time and one process, `data_parallel` its baseline.
`replay` plays a run from its tape, and `what_if` the same with other settings. `estimate` and
`goodput` train nothing.
"""
