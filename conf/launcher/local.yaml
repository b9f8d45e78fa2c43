# The default launcher starts the syncer, the learners and the evaluator on this machine.
name: local  # The launcher's name. Choose it with `launcher=local`, `slurm`, `ray` or `sites`.
listen: tcp://127.0.0.1:0  # The address at which the syncer listens. Port 0 takes any free port.
keys: false  # Whether the run gets key files of its own, in place of your key. It is private either way.
threads_per_process: 1  # The number of CPU threads of each process, as in `OMP_NUM_THREADS`.
step_floor_s: 0.0  # Learners sleep so that each step takes at least this many seconds.
step_log: false  # Whether each learner writes the duration of every step to `steps.csv`.
# How often a crashed process is restarted. On one machine, `auto` means never, or 20 times if
# `chaos` kills processes. Elsewhere it means until the process is in a crash loop.
max_restarts: auto
restart_after_s: 1.0  # A crashed process is restarted after this many seconds.
# Set this to `last`, or to a distributed checkpoint's id, to continue the run in `hydra.run.dir`.
resume: null
mirror: null  # The syncer copies its checkpoints to this folder or fsspec URL.
# The path of your copy of `keys/recovery.key`. With it, a new machine takes the run over from the
# mirror.
recovery_key: null
metrics: null  # The syncer serves Prometheus' `/metrics` and `/healthz` at this `HOST:PORT`.
