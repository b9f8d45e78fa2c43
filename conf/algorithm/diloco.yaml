# The original, synchronous DiLoCo. All learners wait while the whole model is merged uncompressed.
defaults:
  - paper
  - _self_
preset: diloco
fragments: 1
overlap: 0
quorum: all
grace_rule: none
merge: average
wait: overlap
clock: own
codec: none
