# @package _global_
# SparseLoCo.
defaults:
- override /algorithm: sparseloco
mode: simulate
task:
  module:
    optimizer:
      kind: adamw
      lr: 0.008
algorithm:
  sync_every: 12
  outer:
    lr: 1.0
    momentum: 0.0
# Tuned in 6 trials, of which the best had a loss of 4.251.
