# A learner is killed (SIGKILL) and started again: it loses what it has not contributed. The only
# learner of a run may be killed too: the run goes on if it is back within timeouts.rejoin.
name: kill_learner
kind: kill
target: 1
at_step: 150               # of the target; or at_s, seconds since the run's start
at_s: null
