# @package _global_
# dd-lightning launch experiment=compare_moe
# What a small GPT with 4 experts a block, 2 for each token, loses by learning apart.
defaults:
  - _self_
  - override /study: compare
  - override /task: text_moe

study:
  measures: [initial_loss, validation_loss, bits_per_byte, expert_share_min, tokens_merged, goodput,
    bytes_up, faults]
task:
  data: {batch_size: 4}
  module:
    gpt: {width: 32, depth: 1, heads: 2, positions: learned}
    optimizer: {lr: 6e-3, schedule: constant, warmup_steps: 20}
