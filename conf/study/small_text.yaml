# @package _global_
# What the studies of conf/experiment share: simulated runs of a byte GPT of 20k parameters, small
# steps of 4x64 bytes, so that there is gradient noise for learners to average out, two jobs at a
# time (hydra.launcher.n_jobs=1: one).
defaults:
  - override /hydra/launcher: two_at_a_time

mode: simulate
learners: 4
simulate: {step_s: 0.05, distribution: normal, jitter: 0.1}
trainer: {max_steps: 400, log_every_n_steps: 50}
evaluate: {every_s: 1000}
checkpoint: {every_s: 1000}
task:
  data: {batch_size: 4}
  module:
    gpt: {width: 32, depth: 1, heads: 2}
    optimizer: {lr: 6e-3, schedule: constant, warmup_steps: 20}

hydra:
  mode: MULTIRUN
  sweep: {dir: "multirun/${hydra.runtime.choices.experiment}/${now:%Y-%m-%d_%H-%M-%S}"}
