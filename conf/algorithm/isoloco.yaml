# IsoLoCo (arXiv 2607.03011): DiLoCo whose merge levels the singular values of every matrix.
defaults:
  - /dd_lightning_isoloco@_here_
