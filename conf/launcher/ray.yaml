# On a Ray cluster, from within it: `ray job submit -- dd-lightning launch launcher=ray ...`. The run
# folder (hydra.run.dir) must be on storage that all nodes share.
defaults:
  - /dd_lightning_ray@_here_
  - _self_

name: ray
listen: tcp://0.0.0.0:0
keys: true
queue_s: 3600.0
syncer: {num_cpus: auto}
learner: {num_cpus: null}
