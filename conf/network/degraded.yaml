# three_continents with 1 % loss. BBR hardly minds; with network.links.default.tcp=cubic, that leaves
# 1-2 Mbit/s a connection.
defaults:
  - three_continents
  - _self_
name: degraded
links:
  default: {jitter_ms: 5, loss: 0.01}
