# For experiment=bench_failures: with this seed each learner is killed three times, the syncer twice.
name: poisson_often
poisson:
  mean_s: null
  per_run: 14
  faults:
    - {kind: kill, weight: 12}
    - {kind: kill_syncer, weight: 2}
not_before: first_checkpoint
min_left_s: 130
seed: 12344
