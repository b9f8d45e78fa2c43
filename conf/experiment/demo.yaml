# @package _global_
# dd-lightning launch experiment=demo        (what `make demo` runs)
# Four learners on three continents train a small GPT for 500 steps each. The rates are scaled down
# as the model is, so that a fragment's transfer takes some steps, as a big model's would. Our steps
# are short beside the round trip (two to three of them), hence a rarer merge and a longer grace.
defaults:
  - override /algorithm: short_run
  - override /network: three_continents

learners: 4
algorithm: {sync_every: 24, grace_cap: 4, min_learners: all}
trainer: {max_steps: 500}
network: {bandwidth_scale: 0.05}
task: {data: {batch_size: 16}, module: {optimizer: {kind: muon}}}
checkpoint: {every_s: 10}
evaluate: {every_s: 20}
