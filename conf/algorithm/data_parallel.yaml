# The baseline: ordinary data-parallel training, which all-reduces the gradients at every step. It
# needs `mode=simulate`. Other settings of the algorithm have no effect, and the run says so.
defaults:
  - /dd_lightning_data_parallel@_here_
