# @package _global_
# Streaming DiLoCo.
defaults:
  - override /algorithm: streaming

mode: simulate
task:
  module:
    optimizer:
      kind: adamw
      lr: 0.016  # tuned: loss 4.346; 4.557 at half of it, 4.527 at twice
