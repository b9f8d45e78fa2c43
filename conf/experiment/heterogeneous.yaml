# @package _global_
# dd-lightning launch experiment=heterogeneous
# Four learners and four whose steps take 18 % longer, all with 10 % jitter, a round at every step:
# wait for everybody, for nobody, or a moment longer than for the first. A cosine schedule.
defaults:
  - _self_
  - override /study: small_text
  - override /algorithm: short_run

study:
  question: "What does waiting cost, and what does grace save?"
  arm: wait_for_all
  arms:
    wait_for_all: {quorum: all, grace_rule: none, wait: overlap}
    first_only: {quorum: 1, grace_rule: none, wait: never}
    first_and_grace: {quorum: 1, grace_rule: lateness, wait: never}
  x: study.arm
  measures: [validation_loss, goodput, contributors, tokens_merged_share, seconds]
  draw: [validation_loss, goodput]
learners: 8
simulate: {speeds: [1, 1, 1, 1, 0.8475, 0.8475, 0.8475, 0.8475]}
algorithm:
  sync_every: 12
  overlap: 0
  quorum: ${study.arms.${study.arm}.quorum}
  grace_rule: ${study.arms.${study.arm}.grace_rule}
  wait: ${study.arms.${study.arm}.wait}
trainer: {max_steps: 300}
task:
  module:
    gpt: {positions: learned}  # the twelfth tensor, for 12 fragments
    optimizer: {schedule: cosine}

hydra:
  sweeper:
    params:
      study.arm: wait_for_all,first_only,first_and_grace
      seed: 1,2,3
