# @package _global_
# This package's default algorithm, with Muon.
defaults:
- override /algorithm: auto
mode: simulate
task:
  module:
    optimizer:
      kind: muon
      lr: 0.064
      muon_momentum: 0.8
# Tuned in 5 trials, of which the best had a loss of 3.221.
