# @package _global_
# Two learners have thin links, and the syncer has time to spare. Transfers take as long as under
# unequal_links, because both the charged model and the bandwidths are a hundredth of those.
defaults:
  - unequal_links
  - _self_

simulate: {parameters: 1e7}
network: {bandwidth_scale: 0.01}
