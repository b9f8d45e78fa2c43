# The top exponent bit of one weight of a learner flips, as in faulty memory.
name: poison_bit
kind: poison
target: 1
at_step: 150               # of the target; or at_s, seconds since the run's start
at_s: null
values: bit
steps: 1                   # in a row in which it happens; more than are left: for good
