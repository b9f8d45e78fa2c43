# On a Ray cluster, from within it: `ray job submit -- dd-lightning launch launcher=ray ...`. The run
# folder (hydra.run.dir) must be on storage that all nodes share.
defaults:
  - local
  - _self_

name: ray  # The launcher's name. Choose it with `launcher=local`, `slurm`, `ray` or `sites`.
listen: tcp://0.0.0.0:0  # The address at which the syncer listens. Port 0 takes any free port.
keys: true  # The run gets key files in its folder, which other machines need.
# If nobody trains, the run waits this many seconds for learners that are queued or offline.
queue_s: 3600.0
setup: ""  # Shell commands that run before each process, for example to load modules.
# The number of trained parameters, by which jobs request cores and memory. With `null`, a task's
# parameters are counted.
parameters: null
frozen_parameters: null  # The number of frozen parameters. Give it only with `launcher.parameters`.
syncer: {num_cpus: auto}  # The options of the syncer's Ray task, such as `resources={cpu_node:1}`.
# The options of a learner's Ray task, such as `num_gpus=8`, and its `nodes`. By default it gets
# four CPUs for each GPU.
learner: {num_cpus: null}
