# @package _global_
# Decoupled DiLoCo with its paper's settings.
defaults:
  - override /algorithm: paper

mode: simulate
task:
  module:
    optimizer:
      kind: adamw
      lr: 0.004  # tuned: loss 4.586; 4.687 at half of it, 4.614 at twice
