# @package _global_
# dd-lightning launch experiment=bias
# Learner 3 alone has the docs of Lightning, and is slow or killed often (conf/arm): who pays, under
# which rule? The others make the same steps in all runs, which end when they do.
defaults:
  - _self_
  - override /study: small_text
  - override /algorithm: short_run

study:
  question: "Does the merge forget whoever is slow or fails, and what helps?"
  arm: tokens
  arms:
    tokens: {weights: tokens, quorum: 1, grace_rule: lateness, wait: never}
    uniform: {weights: uniform, quorum: 1, grace_rule: lateness, wait: never}
    no_grace: {weights: tokens, quorum: 1, grace_rule: none, wait: never}
    wait_for_all: {weights: tokens, quorum: all, grace_rule: none, wait: overlap}
  x: study.arm
  x_label: rule
  lines: arm
  measures: [validation_loss, metrics.validation_loss_group_lightning, least_weight_share,
             contributors, agreement, seconds]
  draw: [metrics.validation_loss_group_lightning, validation_loss, least_weight_share]
algorithm:
  fragments: 4
  weights: ${study.arms.${study.arm}.weights}
  quorum: ${study.arms.${study.arm}.quorum}
  grace_rule: ${study.arms.${study.arm}.grace_rule}
  wait: ${study.arms.${study.arm}.wait}
trainer: {max_steps: 120}
task: {data: {split: group, group_losses: true}}
checkpoint: {every_s: 1.5, keep: 5}  # their thetas are where scripts/studies/study_bias.py measures merges
timeouts: {finish: 0.05}  # one step: nobody is alone with the model at the end

hydra:
  sweeper:
    params:
      seed: 1,2,3
      study.arm: tokens,uniform,no_grace,wait_for_all
      arm: equal,slow,failing
