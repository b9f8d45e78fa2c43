# @package _global_
# DiLoCo.
defaults:
  - override /algorithm: diloco

mode: simulate
task:
  module:
    optimizer:
      kind: adamw
      lr: 0.004  # tuned: loss 4.563; 4.615 at half of it, 4.592 at twice
