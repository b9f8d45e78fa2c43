# Syncer, proxy, learners and evaluator as processes of this machine.
name: local  # local | slurm | ray | sites: choose it as launcher=NAME
listen: tcp://127.0.0.1:0  # the syncer's address; port 0: any free one
keys: false  # true: all connections are encrypted, with keys made in the run folder
threads_per_process: 1  # OMP_NUM_THREADS and torch.set_num_threads of each process
step_floor_s: 0.0  # a learner's step takes at least so long, by sleeping
step_log: false  # true: each learner writes the duration of every step to steps.csv
max_restarts: auto  # of each process that crashes; auto: 0 on one machine (20 where chaos kills), elsewhere until a crash loop
restart_after_s: 1.0  # seconds from a process's death to its next start
resume: null  # last, or a distributed checkpoint's id: continue the run in hydra.run.dir
mirror: null  # an fsspec URL or a folder, to which the syncer copies its checkpoints
recovery_key: null  # a copy of the run's keys/recovery.key, with which a new machine takes over from the mirror
metrics: null  # HOST:PORT at which the syncer serves Prometheus' /metrics and /healthz
