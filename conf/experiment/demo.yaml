# @package _global_
# dd-lightning launch experiment=demo
# Four learners on three continents train a small GPT with the default algorithm; `make demo` also
# kills one of them. The bandwidths are scaled down as the model is. A round trip takes up to three
# of these short steps, so merges are half as frequent as in other short runs.
defaults:
  - override /network: three_continents

learners: 4
algorithm: {sync_every: 24, min_learners: all}
trainer: {max_steps: 360}
network: {bandwidth_scale: 0.05}
task: {module: {optimizer: {kind: muon}}}
checkpoint: {every_s: 5}
evaluate: {every_s: 10}
