# @package _global_
# One learner has half the speed.
defaults:
  - override /network: lan

mode: simulate
simulate: {speeds: [1, 1, 1, 0.5]}
