# @package _global_
# This package's defaults, with Muon.
defaults:
  - override /algorithm: auto

mode: simulate
task:
  module:
    optimizer:
      kind: muon
      lr: 0.032  # tuned: loss 3.376; 3.483 at half of it, 3.420 at twice
