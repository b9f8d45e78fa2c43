# @package _global_
# This package's default algorithm, with AdamW and a tuned outer step.
defaults:
- override /algorithm: auto
mode: simulate
task:
  module:
    optimizer:
      kind: adamw
      lr: 0.032
algorithm:
  outer:
    lr: 0.67
    momentum: 0.44
# Tuned in 8 trials, of which the best had a loss of 3.495.
