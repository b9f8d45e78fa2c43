# The data-parallel baseline, which here continues without a lost machine, and takes it back later.
defaults:
  - data_parallel
  - _self_
elastic: true
