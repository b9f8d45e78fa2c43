# Kills of learners and syncer as a Poisson process: gaps are exponential, drawn from chaos.seed
# (null: the run's seed). Without mean_s they are scaled to per_run faults.
name: poisson  # the faults' name in reports
poisson:
  mean_s: null  # mean seconds between two faults; null: from per_run
  per_run: 3  # about so many faults in the run
  faults: [{kind: kill, weight: 3}, {kind: kill_syncer, weight: 1}]  # drawn by weight; target: 1 fixes the learner
not_before: first_checkpoint  # as in none.yaml
min_left_s: 0  # as in none.yaml
seed: null  # of the gaps and targets; null: the run's
