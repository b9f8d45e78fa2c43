# A learner's path is cut again and again.
name: flap
kind: flap
target: 1
at_step: 150               # of the target; or at_s, seconds since the run's start
at_s: null
seconds: 0.5                # of each cut
times: 5
every_s: 1.5
