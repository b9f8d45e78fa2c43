# The default preset. It adapts to the run's length, learners and links, and prints what it chose.
defaults:
  - /dd_lightning_auto@_here_
