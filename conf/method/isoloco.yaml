# @package _global_
# IsoLoCo.
defaults:
  - override /algorithm: isoloco

mode: simulate
task:
  module:
    optimizer:
      kind: adamw
      lr: 0.008  # tuned: loss 3.701; 3.718 at half of it, 3.799 at twice
