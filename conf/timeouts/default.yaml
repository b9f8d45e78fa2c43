# All timeouts are in seconds. Several grow by themselves for large models and long steps.
# On Slurm, Ray and sites, `rejoin`, `finish` and `resume` rise to `launcher.queue_s`.
heartbeat: 2.0  # A learner's background thread reports to the syncer at least this often.
silence: 2.0  # A learner reconnects if it has heard nothing from the syncer for this long.
lease: 10.0  # The syncer counts a learner as lost after this long without a report.
# A task's learner waits this long for its first connection, and for its first fragments. A script
# has the strategy's `connect_timeout` instead.
connect: 60.0
# After this long, rounds begin with fewer than `algorithm.min_learners`, with a warning.
start: 60.0
# The syncer repeats a request for an upload after this long, or after four median steps and a round
# trip if that is longer.
pull_least: 2.0
round: 60.0  # A round stops expecting a learner's upload after this long.
# After a restart, the syncer's first merges wait this long for further learners to return.
reanchor: 30.0
cut: 20.0  # A distributed checkpoint holds back the rounds for at most this long.
finish: 60.0  # A straggler may keep training for this long after all others have finished.
# A finished learner waits this long for its last uploads, from the time that the next is due.
flush: 90.0
# The run waits this long for a lost learner before it may end. Where processes are restarted, it is
# at least `launcher.restart_after_s` plus `timeouts.connect`.
rejoin: 10.0
stay: 0.0  # After the last learner has left, the syncer waits this long for new ones.
# If the transfer of a peer's optimizer state stalls for this long, another peer is asked.
donor: 15.0
resume: 120.0  # A resumed syncer waits this long for the first learner to return.
shutdown: 3.0  # After SIGINT or SIGTERM, a learner waits this long for its uploads, and a syncer has this long to end. Saving may take longer.
store: 5.0  # One attempt to look up the syncer at its address may take this long.
# If nobody trains, an unfinished run waits this long for its planned learners. `null` means
# `launcher.queue_s`.
queue: null
# A recovery merge waits this long for the sites with most of the tokens. `null` means at most 1800.
recovery: null
