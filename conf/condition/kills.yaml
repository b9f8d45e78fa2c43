# @package _global_
# Three of four equal learners are killed once each, and are back 10 s later.
defaults:
  - failing_machines
  - _self_

simulate: {speeds: null}
