# @package _global_
# Everyone waits, the whole model at once; H and outer optimizer are those of `short_run`.
defaults:
  - override /algorithm: diloco

algorithm: {sync_every: 12, outer: {lr: 0.7, momentum: 0.3}}
