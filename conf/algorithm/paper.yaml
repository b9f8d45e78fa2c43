# Decoupled DiLoCo with the paper's rules, for long runs. docs/methods.md lists the differences.
defaults:
  - /dd_lightning_paper@_here_
