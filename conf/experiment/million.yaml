# @package _global_
# dd-lightning launch experiment=million
# A GPT of a million parameters, which four machines train on 20 tokens for each parameter.
# For your own text: task.data.source=folder task.data.path=... See docs/results/README.md.
defaults:
  - _self_
  - override /study: tasks

study:
  question: "Which loss do four learners reach at 20 tokens for each parameter?"
  x: arm
  measures: [validation_loss, tokens, bytes]
trainer: {max_steps: 5200}
evaluate: {every_s: 1e6, points: 0}
task:
  data: {source: sotu, max_bytes: 12000000, tokenizer: bpe, vocabulary: 2048, batch_size: 16}
  module:
    gpt: {width: 128, depth: 4, heads: 4}
    optimizer: {lr: 0.004, warmup_steps: 100}

hydra:
  sweeper:
    params:
      arm: alone,decoupled,data_parallel
