# All parameters of a learner turn into NaN after a step, as when training diverges; what it
# contributes is refused, and after the third refusal it loads the global weights anew.
name: poison_nan
kind: poison
target: 1
at_step: 150               # of the target; or at_s, seconds since the run's start
at_s: null
values: nan
not_before: first_checkpoint
min_left_s: 0
seed: null
