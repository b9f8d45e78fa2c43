# All parameters of a learner turn into NaN after a step, as when training diverges.
name: poison_nan
kind: poison
target: 1
at_step: 150               # of the target; or at_s, seconds since the run's start
at_s: null
values: nan
steps: 1                   # in a row in which it happens; more than are left: for good
