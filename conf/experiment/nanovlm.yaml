# @package _global_
# dd-lightning launch experiment=nanovlm
# nanoVLM 0.1 (github.com/huggingface/nanoVLM): SigLIP-B/16 before SmolLM2-135M, five epochs over
# 1.7M samples of the_cauldron, 256 a step. We have not trained it to the end.
defaults:
  - override /task: vlm

learners: 4
trainer: {max_steps: 33200, precision: bf16-mixed, accumulate_grad_batches: 2}
checkpoint: {every_s: 600}
evaluate: {every_s: 600}
task:
  module:
    vision: google/siglip-base-patch16-224
    language: HuggingFaceTB/SmolLM2-135M
    pretrained: true
    conversation_length: 512
    part_lr: {vision: 1e-4, language: 1e-4}
    optimizer: {lr: 2e-3, warmup_steps: 1000, final_ratio: 0.1, weight_decay: 0.01, beta2: 0.999}
  data:
    train: {path: HuggingFaceM4/the_cauldron, subset: all}
    batch_size: 32
