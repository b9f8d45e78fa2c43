# A learner is stopped (SIGSTOP) for a while, so that its heartbeats stop too.
name: pause_learner
kind: pause
target: 1
at_step: 150               # of the target; or at_s, seconds since the run's start
at_s: null
seconds: 12                 # longer than timeouts.lease: it is known lost, and comes back
