# Kills of learners and syncer as a Poisson process: gaps are exponential, drawn from chaos.seed
# (null: the run's seed). Without mean_s they are scaled to per_run faults.
defaults:
  - /dd_lightning_poisson@_here_
  - _self_

name: poisson
poisson:
  faults: [{kind: kill, weight: 3}, {kind: kill_syncer, weight: 1}]
