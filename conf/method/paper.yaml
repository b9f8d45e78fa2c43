# @package _global_
# Decoupled DiLoCo with its paper's rules and a tuned outer step.
defaults:
- override /algorithm: paper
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
    lr: 0.45
    momentum: 0.44
# Tuned in 8 trials, of which the best had a loss of 3.890.
