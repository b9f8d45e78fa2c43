# The original, synchronous DiLoCo. All learners wait while the whole model is merged uncompressed.
defaults:
  - /dd_lightning_diloco@_here_
