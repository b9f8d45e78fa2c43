# @package _global_
# SparseLoCo.
defaults:
  - override /algorithm: sparseloco

mode: simulate
task:
  module:
    optimizer:
      kind: adamw
      lr: 0.008  # tuned: loss 4.443; 4.561 at half of it, 4.541 at twice
