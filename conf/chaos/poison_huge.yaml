# All parameters of a learner grow tenfold after a step.
name: poison_huge
kind: poison
target: 1
at_step: 150               # of the target; or at_s, seconds since the run's start
at_s: null
values: huge
factor: 10
steps: 1                   # in a row in which it happens; more than are left: for good
