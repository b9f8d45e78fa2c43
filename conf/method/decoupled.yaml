# @package _global_
# This package's default algorithm, with AdamW.
defaults:
- override /algorithm: auto
mode: simulate
task:
  module:
    optimizer:
      kind: adamw
      lr: 0.032
# Tuned in 4 trials, of which the best had a loss of 3.514.
