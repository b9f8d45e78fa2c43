# @package _global_
# IsoLoCo.
defaults:
- override /algorithm: isoloco
mode: simulate
task:
  module:
    optimizer:
      kind: adamw
      lr: 0.016
algorithm:
  sync_every: 12
  outer:
    lr: 1.5
    momentum: 0.44
# Tuned in 7 trials, of which the best had a loss of 3.429.
