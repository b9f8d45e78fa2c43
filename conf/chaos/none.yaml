# By default, no faults are injected.
name: none  # The name of these faults in reports.
# The planned faults, such as `[{kind: kill, target: 1, at_step: 200}]`. The files in `conf/chaos`
# show every kind.
faults: []
# Faults may happen after the syncer's `first_checkpoint`, or from the `start`.
not_before: first_checkpoint
min_left_s: 0  # No fault happens in this many last seconds of training.
seed: null  # The seed of random faults. `null` means the run's seed.
