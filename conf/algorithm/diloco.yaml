# The synchronous ancestor: everyone waits, the whole model at once and as it is.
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
