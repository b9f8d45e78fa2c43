# @package _global_
# MuLoCo (arXiv 2505.23725): DiLoCo with Muon as the learners' optimizer. A task of your own that
# makes its optimizer itself needs '~task.module.optimizer'.
defaults:
  - /dd_lightning_muloco@algorithm
  - _self_
task: {module: {optimizer: {kind: muon}}}
