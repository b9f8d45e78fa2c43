# @package _global_
# MuLoCo.
defaults:
  - override /algorithm: muloco

mode: simulate
task:
  module:
    optimizer:
      kind: muon
      lr: 0.032  # tuned: loss 3.598; 3.650 at half of it, 3.617 at twice
