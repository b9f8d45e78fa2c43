# @package _global_
# dd-lightning launch experiment=nanogpt task.data.path=input.txt
# nanoGPT's Shakespeare recipe for a CPU, on one machine and on four learners that share its batch.
# Its published validation loss is 1.88. See docs/results/README.md.
defaults:
  - _self_
  - override /study: tasks
  - override /task: nanogpt

study:
  question: "Do four learners reach the loss of nanoGPT's recipe on the same tokens?"
  x: task.module.optimizer.lr
  lines: arm
  measures: [validation_loss, tokens, bytes]
trainer: {max_steps: 2000}
evaluate: {points: 0}

hydra:
  sweeper:
    params:
      arm: alone,decoupled
      task.module.optimizer.lr: 0.001,0.002,0.004,0.008,0.016
