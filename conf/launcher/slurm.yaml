# On a Slurm cluster: the syncer is a requeued job, the learners are one job array. The run folder
# (hydra.run.dir) must be on storage that all nodes share.
defaults:
  - local
  - _self_

name: slurm  # The launcher's name. Choose it with `launcher=local`, `slurm`, `ray` or `sites`.
listen: tcp://0.0.0.0:0  # The address at which the syncer listens. Port 0 takes any free port.
keys: true  # The run gets key files in its folder, which other machines need.
# If nobody trains, the run waits this many seconds for learners that are queued or offline.
queue_s: 3600.0
# With `false`, the launcher submits the jobs and exits. Repeat the command with `true` to watch
# them.
wait: true
setup: ""  # Shell commands that run before each process, for example to load modules.
# The number of trained parameters, by which jobs request cores and memory. With `null`, a task's
# parameters are counted.
parameters: null
frozen_parameters: null  # The number of frozen parameters. Give it only with `launcher.parameters`.
syncer: {cpus_per_task: auto}  # The options of `sbatch` for the syncer, such as `partition=cpu`.
learner: {}  # The options of `sbatch` for each learner, such as `nodes=2` and `gpus_per_node=8`.
