# @package _global_
# Local steps of AdamW, and plain averaging.
defaults:
- override /algorithm: local_sgd
mode: simulate
task:
  module:
    optimizer:
      kind: adamw
      lr: 0.008
algorithm:
  sync_every: 12
# Tuned in 3 trials, of which the best had a loss of 3.892.
