# `paper` for runs of a few hundred steps: more merges per fragment, little outer momentum.
defaults:
  - /dd_lightning_short_run@_here_
