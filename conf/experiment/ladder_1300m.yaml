# @package _global_
# dd-lightning launch experiment=ladder_1300m task.data.train=C4/en
# The 1.3B model of "Scaling Laws for DiLoCo" (arXiv 2503.09799) with four learners: 20 tokens a
# parameter, batch and rate by the paper's fits. We have not trained it to the end.
defaults:
  - override /task: causal_lm
  - override /algorithm: paper

learners: 4
algorithm: {sync_every: 30, fragments: 30, merge: average, outer: {lr: 0.6, momentum: 0.9}}
trainer: {max_steps: 58770, precision: bf16-mixed, accumulate_grad_batches: 9}
checkpoint: {every_s: 600}
evaluate: {every_s: 600}
task:
  module:
    model: ladder_1300m
    z_loss: 1e-4
    compile: true
    optimizer:
      lr: 3.0e-4
      warmup_steps: 1000
      final_ratio: 0.05
      beta2: 0.99
      weight_decay: 0.057        # 1 / (steps * lr): torch's AdamW multiplies it by the rate
  data: {sequence_length: 2048, batch_size: 6, num_workers: 2}  # 54 sequences a step and learner
