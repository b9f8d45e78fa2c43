# @package _global_
# dd-lightning launch experiment=apply
# How a merged fragment is taken up by a learner that has gone on meanwhile, at round trips of no,
# five and ten steps (of 20 ms).
defaults:
  - _self_
  - override /study: small_text
  - override /algorithm: short_run
  - override /network: lan

study:
  question: "Overwrite, mix or rebase?"
  x: network.links.lan-lan.rtt_ms
  x_label: round trip (ms); a step takes 20 ms
  lines: algorithm.apply
  measures: [validation_loss, tokens_merged_share, contributors]
algorithm: {fragments: 4}
simulate: {step_s: 0.02}
trainer: {max_steps: 250}

hydra:
  sweeper:
    params:
      network.links.lan-lan.rtt_ms: 0,100,200
      algorithm.apply: overwrite,mix,rebase,auto
      seed: 1,2,3
