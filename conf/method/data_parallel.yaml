# @package _global_
# Data-parallel training with AdamW.
defaults:
- override /algorithm: data_parallel
mode: simulate
task:
  module:
    optimizer:
      kind: adamw
      lr: 0.008
# Tuned in 3 trials, of which the best had a loss of 3.559.
