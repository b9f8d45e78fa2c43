# For experiment=bench_failures: with this seed each learner is killed three times, the syncer twice.
defaults:
  - /dd_lightning_poisson@_here_
  - _self_

name: poisson_often
poisson:
  per_run: 14
  faults:
    - {kind: kill, weight: 12}
    - {kind: kill_syncer, weight: 2}
min_left_s: 130
seed: 12344
