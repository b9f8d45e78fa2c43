# @package _global_
# dd-lightning launch experiment=bench_failures
# For scripts/benchmarks/bench_failures.py: four learners train under kills to 7.5 million tokens.
# A constant learning rate: both runs end at equal merged tokens, not at equal steps.
defaults:
  - override /algorithm: short_run
  - override /chaos: poisson_often

learners: 4
trainer: {max_steps: 6000, log_every_n_steps: 20}
budget: {tokens: 7500000}
algorithm: {fragments: 6, sync_every: 24, clock: own}
launcher: {step_floor_s: 0.06, step_log: true}
checkpoint: {every_s: 5}
evaluate: {every_s: 60}
task: {module: {optimizer: {lr: 2e-3, schedule: constant}}}
