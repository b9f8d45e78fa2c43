# @package _global_
# The default with kills of learners and syncer, three a run on average.
defaults:
  - override /algorithm: auto
  - override /chaos: poisson

checkpoint: {every_s: 2, keep: 2}
