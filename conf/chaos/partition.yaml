# A learner's path to the syncer is cut for a while, both ways; bytes are held, as in an outage.
name: partition
kind: partition
target: 1
at_step: 150               # of the target; or at_s, seconds since the run's start
at_s: null
seconds: 12                 # longer than timeouts.lease: it is known lost, and comes back
