# @package _global_
# One machine with Muon, and with the batch and the steps of one learner.
defaults:
- override /algorithm: data_parallel
mode: simulate
learners: 1
trainer:
  max_steps: 480
task:
  module:
    optimizer:
      kind: muon
      lr: 0.064
      muon_momentum: 0.8
      weight_decay: 0.025
# Tuned in 5 trials, of which the best had a loss of 3.477.
