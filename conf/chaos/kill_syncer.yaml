# The syncer is killed (SIGKILL) and started again: it resumes from its newest checkpoint.
name: kill_syncer
kind: kill_syncer
target: null                # the first syncer; syncer_1 is the second of several
at_learner: 0               # whose step is waited for
at_step: 150               # of the target; or at_s, seconds since the run's start
at_s: null
