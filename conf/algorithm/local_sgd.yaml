# Local SGD: everyone waits, and the learners' weights are averaged.
defaults:
  - /dd_lightning_local_sgd@_here_
