# A learner's steps take four times as long for a while.
name: slow_learner
kind: slow
target: 1
at_step: 150               # of the target; or at_s, seconds since the run's start
at_s: null
seconds: 5
factor: 4
