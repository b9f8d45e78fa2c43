# The defaults of `TrainerArguments`. A file of yours in this group begins from Lightning's instead.
defaults:
  - /dd_lightning_trainer@_here_
