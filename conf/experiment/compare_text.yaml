# @package _global_
# dd-lightning launch experiment=compare_text
# What a byte GPT of 23 thousand parameters loses by learning apart, and by kills on top.
defaults:
  - _self_
  - override /study: compare
  - override /task: text

study:
  measures: [initial_loss, validation_loss, bits_per_byte, tokens_merged, goodput, bytes_up, faults]
task:
  data: {batch_size: 4}
  module:
    gpt: {width: 32, depth: 1, heads: 2, positions: learned}  # the twelfth tensor, for 12 fragments
    optimizer: {lr: 6e-3, schedule: constant, warmup_steps: 20}
