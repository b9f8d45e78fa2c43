# These settings say how long things take under `mode=simulate`.
step_s: 0.05  # The mean seconds of a step, for a learner of speed 1.
# Transfers and merges take as long as for a model with this many parameters, such as 1e9. With
# `null`, the task's own size counts, and merges take no time.
parameters: null
syncer_cores: 16  # The number of cores with which the syncer merges that model.
# The planned learners make their first step `together`, or each `when_ready`, as real ones do.
start: together
# The distribution of the step times: `constant`, `normal`, `lognormal` or `exponential`.
distribution: constant
jitter: 0.0  # The standard deviation of the step times, as a share of their mean.
# The learners' relative speeds, such as `[1, 1, 0.85]`. The list repeats for further learners.
speeds: null
# Use measured step times from this file, which has one number of seconds on each line, or from the
# folder of a run with `launcher.step_log=true`.
trace: null
restart_s: 4.0  # A killed learner or syncer is back after this many seconds.
# The seconds at which learners join, such as `{4: 60}` or `{4: [60, 300]}` for learner 4. The
# numbers must be below `algorithm.max_learners`.
joins: null
leaves: null  # The seconds at which learners leave, in the same form. They keep their state.
