# Streaming DiLoCo: P, H and tau of `paper`, but everyone waits and the plain average merges.
defaults:
  - /dd_lightning_streaming@_here_
