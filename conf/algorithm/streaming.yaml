# Streaming DiLoCo: P, H and tau of `paper`, but everyone waits and the plain average merges.
defaults:
  - paper
  - _self_
preset: streaming
quorum: all
grace_rule: none
merge: average
wait: overlap
clock: own
