# On a Slurm cluster: the syncer is a requeued job, the learners are one job array. The run folder
# (hydra.run.dir) must be on storage that all nodes share.
defaults:
  - /dd_lightning_slurm@_here_
  - _self_

name: slurm
listen: tcp://0.0.0.0:0
keys: true
queue_s: 3600.0
syncer: {cpus_per_task: auto}
learner: {}
