# @package _global_
# Data-parallel training with Muon: the loss to beat.
defaults:
  - override /algorithm: data_parallel

mode: simulate
task:
  module:
    optimizer:
      kind: muon
      lr: 0.064  # tuned: loss 3.167; 3.177 at half of it, 3.270 at twice
