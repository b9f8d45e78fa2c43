# @package _global_
# What the studies of the kit's tasks share: 240 steps of 0.2 s with 10 % jitter of each of four
# learners, links that cost nothing, two jobs at a time (hydra.launcher.n_jobs=1: one).
defaults:
  - override /hydra/launcher: two_at_a_time

mode: simulate
learners: 4
simulate: {step_s: 0.2, distribution: normal, jitter: 0.1}
trainer: {max_steps: 240, log_every_n_steps: 40}
evaluate: {every_s: 1000}
checkpoint: {every_s: 1000}

hydra:
  mode: MULTIRUN
  sweep: {dir: "multirun/${hydra.runtime.choices.experiment}/${now:%Y-%m-%d_%H-%M-%S}"}
