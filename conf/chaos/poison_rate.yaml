# A learner steps at a hundred times its learning rate.
name: poison_rate
kind: poison
target: 1
at_step: 150               # of the target; or at_s, seconds since the run's start
at_s: null
values: rate
factor: 100
steps: 10                  # in a row in which it happens; more than are left: for good
