# @package _global_
# One machine that trains 2 times as long.
defaults:
- override /algorithm: data_parallel
mode: simulate
learners: 1
trainer:
  max_steps: 960
task:
  module:
    optimizer:
      kind: muon
      lr: 0.064
      muon_momentum: 0.8
      weight_decay: 0.025
# Tuned in 5 trials, of which the best had a loss of 3.240.
