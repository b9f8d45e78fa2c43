# @package _global_
# Two learners have slow links, and the syncer has time to spare. Transfers take as long as under
# unequal_links, because both the simulated size and the bandwidths are a hundredth of those.
defaults:
  - unequal_links
  - _self_

simulate: {parameters: 1e7}
network: {bandwidth_scale: 0.01}
