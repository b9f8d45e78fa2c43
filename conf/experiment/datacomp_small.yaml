# @package _global_
# dd-lightning launch experiment=datacomp_small task.data.train=DATACOMP/shards task.data.zero_shot=IMAGENET/val
# DataComp's small scale (arXiv 2304.14108): ViT-B/32, 12.8M pairs seen, 4,096 a step. A learner
# contrasts only within its own 1,024. We have not trained it to the end.
defaults:
  - override /task: clip
  - override /algorithm: paper

learners: 4
trainer: {max_steps: 3125, precision: bf16-mixed, gradient_clip_val: null}
checkpoint: {every_s: 600}
evaluate: {every_s: 600}
task:
  module:
    model: ViT-B-32
    prompts: openai
    activation_checkpointing: true
    optimizer: {lr: 5e-4, warmup_steps: 500, final_ratio: 0.0}
  data: {batch_size: 1024, num_workers: 8, validation_samples: 50000}  # all of ImageNet's
