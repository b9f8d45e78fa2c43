# @package _global_
# Streaming DiLoCo.
defaults:
- override /algorithm: streaming
mode: simulate
task:
  module:
    optimizer:
      kind: adamw
      lr: 0.008
algorithm:
  sync_every: 12
  fragments: 12
  outer:
    lr: 0.67
    momentum: 0.2
# Tuned in 8 trials, of which the best had a loss of 3.943.
