# @package _global_
# Local steps of AdamW, and plain averaging.
defaults:
  - override /algorithm: local_sgd

mode: simulate
task:
  module:
    optimizer:
      kind: adamw
      lr: 0.008  # tuned: loss 3.976; 4.113 at half of it, 4.040 at twice
