# One byte of each chunk of a learner's traffic is wrong for a while, both ways. Nothing of it may
# be merged: checksums refuse it, connections that lost their place are made anew.
name: corrupt
kind: corrupt
target: 1
at_step: 150               # of the target; or at_s, seconds since the run's start
at_s: null
seconds: 2
flips: null                 # at most so many bytes
