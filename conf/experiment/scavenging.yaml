# @package _global_
# dd-lightning launch experiment=scavenging
# Four learners, and 0, 25 or 100 % more on capacity that is taken away again and again: they are
# killed every 8 s on average, and back 4 s later. Time until 0.4 million tokens are merged,
# decoupled against elastic data-parallel, which stalls for 2 s whenever its members change.
defaults:
  - _self_
  - override /study: small_text
  - override /chaos: poisson

study:
  question: "Is capacity that may vanish worth having?"
  arm: none
  arms:
    none: {learners: 4, mean_s: 1000000, faults: [{kind: kill}]}
    plus_25: {learners: 5, mean_s: 8, faults: [{kind: kill, target: 4}]}
    plus_100:
      learners: 8
      mean_s: 2
      faults: [{kind: kill, target: 4}, {kind: kill, target: 5}, {kind: kill, target: 6},
        {kind: kill, target: 7}]
  x: study.arm
  lines: algorithm
  measures: [seconds, goodput, tokens_merged, tokens_lost, validation_loss]
learners: ${study.arms.${study.arm}.learners}
chaos:
  poisson:
    mean_s: ${study.arms.${study.arm}.mean_s}
    faults: ${study.arms.${study.arm}.faults}
algorithm: {clock: own}
budget: {tokens: 400000}
checkpoint: {every_s: 1, keep: 2}
trainer: {max_steps: 2000}
task: {module: {gpt: {positions: learned}}}  # the twelfth tensor, for 12 fragments

hydra:
  sweeper:
    params:
      study.arm: none,plus_25,plus_100
      algorithm: short_run,data_parallel_elastic
      seed: 1,2,3
