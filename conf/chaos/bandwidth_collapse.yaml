# For a while a learner's link has a thousandth of its bandwidth (under network=none: 1 Mbit/s).
name: bandwidth_collapse
kind: bandwidth
target: 1
at_step: 150               # of the target; or at_s, seconds since the run's start
at_s: null
seconds: 5
share: 0.001
