# @package _global_
# dd-lightning launch experiment=benchmark
# The methods of conf/method under three conditions, with three seeds, on one fixed text task,
# beside stored runs of one machine. With method=NAME only that one is run. See docs/benchmark.md.
defaults:
  - _self_
  - override /study: tasks

study:
  question: "Which loss does each method reach, in how much time, and for how many bytes?"
  x: method
  lines: condition
  baseline: data_parallel_muon
  measures: [validation_loss, training_seconds, bytes, tokens]
  draw: [validation_loss, training_seconds, bytes]
  settings: [task.module.optimizer.lr]
  stored: benchmark
  fixed: [learners, budget, trainer.max_steps, trainer.accumulate_grad_batches, task.module.gpt,
          task.data.source, task.data.max_bytes, task.data.tokenizer, task.data.batch_size,
          task.data.split, task.data.validation_samples, task.data.validation_half, simulate,
          network.links, network.learner_regions, network.bandwidth_scale, network.rtt_ms,
          network.mbit_s, chaos.faults]
simulate: {step_s: 0.25, jitter: 0.05}
trainer: {max_steps: 480}
evaluate: {every_s: 1e6, points: 6}
checkpoint: {every_s: 1e6, keep: 2, history: 0}
task:
  data: {source: sotu, max_bytes: 12000000, tokenizer: bpe, vocabulary: 512, batch_size: 8,
         validation_samples: 256, validation_half: report}
  module:
    gpt: {width: 32, depth: 2, heads: 2}
    optimizer: {muon_lr: "${task.module.optimizer.lr}"}  # so that there is one rate to tune

hydra:
  sweeper:
    params:
      seed: 1,2,3
      condition: good_links,thin_links,kills
      method: "data_parallel_muon,data_parallel,decoupled,decoupled_muon,paper,streaming,diloco,\
        local_sgd,muloco,isoloco,sparseloco"
