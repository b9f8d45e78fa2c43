# @package _global_
# This package's defaults, with AdamW.
defaults:
  - override /algorithm: auto

mode: simulate
task:
  module:
    optimizer:
      kind: adamw
      lr: 0.032  # tuned: loss 3.576; 3.580 at half of it, 3.681 at twice
