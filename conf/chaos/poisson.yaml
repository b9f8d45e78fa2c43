# Kills of learners and syncer as a Poisson process: gaps are exponential, drawn from chaos.seed
# (null: the run's seed). Without mean_s they are scaled to per_run faults.
name: poisson  # The name of these faults in reports.
poisson:
  mean_s: null  # The mean seconds between two faults. With `null`, they follow from `per_run`.
  per_run: 3  # The run has about this many faults.
  # Each fault is drawn from this list by its `weight`. Add `target: 1` to fix the learner.
  faults: [{kind: kill, weight: 3}, {kind: kill_syncer, weight: 1}]
# Faults may happen after the syncer's `first_checkpoint`, or from the `start`.
not_before: first_checkpoint
min_left_s: 0  # No fault happens in this many last seconds of training.
seed: null  # The seed of random faults. `null` means the run's seed.
