# The disk under the syncer's checkpoints is full for a while: a real tmpfs. Needs root on Linux.
name: full_disk
kind: full_disk
at_learner: 0               # whose step is waited for
at_step: 150               # of the target; or at_s, seconds since the run's start
at_s: null
seconds: 8
size_mib: 64
