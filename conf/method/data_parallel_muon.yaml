# @package _global_
# Data-parallel training with Muon: the loss to beat.
defaults:
- override /algorithm: data_parallel
mode: simulate
task:
  module:
    optimizer:
      kind: muon
      lr: 0.064
      muon_momentum: 0.8
# Tuned in 5 trials, of which the best had a loss of 3.102.
