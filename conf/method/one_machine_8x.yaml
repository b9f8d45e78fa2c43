# @package _global_
# One machine that trains 8 times as long.
defaults:
- override /algorithm: data_parallel
mode: simulate
learners: 1
trainer:
  max_steps: 3840
task:
  module:
    optimizer:
      kind: muon
      lr: 0.008
      muon_momentum: 0.95
      weight_decay: 0.025
# Tuned in 7 trials, of which the best had a loss of 2.996.
