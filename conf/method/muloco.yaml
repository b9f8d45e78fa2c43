# @package _global_
# MuLoCo.
defaults:
- override /algorithm: muloco
mode: simulate
task:
  module:
    optimizer:
      kind: muon
      lr: 0.064
      muon_momentum: 0.8
algorithm:
  sync_every: 12
  codec: int4
  outer:
    lr: 1.0
    momentum: 0.44
# Tuned in 8 trials, of which the best had a loss of 3.232.
