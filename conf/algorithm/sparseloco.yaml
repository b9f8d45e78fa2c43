# SparseLoCo (arXiv 2508.15706): sparse uploads, and error feedback in place of outer momentum.
defaults:
  - /dd_lightning_sparseloco@_here_
