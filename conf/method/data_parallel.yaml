# @package _global_
# Data-parallel training with AdamW.
defaults:
  - override /algorithm: data_parallel

mode: simulate
task:
  module:
    optimizer:
      kind: adamw
      lr: 0.008  # tuned: loss 3.559; 3.716 at half of it, 3.609 at twice
