# @package _global_
# `short_run` with kills of learners and syncer, three a run on average.
defaults:
  - override /algorithm: short_run
  - override /chaos: poisson

checkpoint: {every_s: 2, keep: 2}
