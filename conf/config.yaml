# These settings concern the whole run. Each folder in `conf/` is a group of further settings.
defaults:
  - _self_
  - task: text
  - algorithm: auto
  - network: none
  - chaos: none
  - launcher: local
  - logger: csv
  - learner: single
  - trainer: default
  - timeouts: default
  - simulate: default
  - study: null
  - experiment: null
  - arm: null                # last: what a comparison varies wins over what its runs share
  - method: null             # of experiment=benchmark
  - condition: null          # of experiment=benchmark
  - override hydra/help: launch

# With `processes`, the syncer and the learners are real processes. With `simulate`, they share one
# process, and the clock and the network are simulated.
mode: processes
format: 2
learners: 4  # The number of learners that the run expects. Each is one process or a group of them.
syncers: 1  # The number of syncers. They divide the model, and so the memory and the traffic.
# The seed of a task's initial weights, the order of the data, and all other random choices.
seed: 1
network:  # beside the settings of the profile
  # The emulated latency of every link, as its round-trip time. With `null`, the chosen network's
  # value holds.
  rtt_ms: null
  # The emulated bandwidth of every link, in each direction. With `null`, the chosen network's value
  # holds.
  mbit_s: null
  # The most TCP connections over which a large payload is spread, as the real transport does. With
  # `null` there is one, and links that name no `tcp` have CUBIC, as in releases before 0.9.0.
  connections: 8
# Set `budget.tokens` to end the run after that many merged tokens, summed over all learners. Under
# `algorithm.clock=run`, the learning-rate schedule then follows the tokens too. With `null`, the run
# ends at `max_steps`.
budget: {tokens: null}
syncer: {}  # Give any setting of `dd-lightning syncer` here, as in `syncer.advertise=HOST`.
# The number of threads that compute a merge. `auto` takes the syncer's free cores.
merge_threads: auto
evaluate:
  every_s: 30  # The evaluator validates the newest checkpoint at most once in this many seconds.
  # With `auto`, the evaluator uses the last GPU of the syncer's machine, if it has any. With `cpu`,
  # it never does.
  accelerator: auto
  timeout_s: 3600  # The run waits this many seconds for its final evaluation.
  # A simulation makes this many further evaluations, spread evenly over its steps. `null` means 10
  # in a sweep or for a model of up to 10 million parameters, and otherwise 0.
  points: null
checkpoint:  # of the syncer
  # The seconds between two checkpoints of the syncer, and of a task's learners. `auto` is 30 for a
  # tiny model, and grows with the model.
  every_s: auto
  keep: 3  # The syncer keeps this many of its newest checkpoints.
  # The syncer also keeps this many older checkpoints, further apart the older they are. `null`
  # means 12.
  history: null
  # The syncer keeps a checkpoint for good whenever this many more tokens are merged.
  keep_every_tokens: null
  # The seconds between two copies to `launcher.mirror`. `null` means 600, or 20 times
  # `checkpoint.every_s` if you have set that.
  mirror_every_s: null
# The measure, or list of measures, that a run returns to a sweeper such as Optuna.
objective: validation_loss
hydra:
  job: {name: launch, chdir: false}
  run: {dir: "outputs/${now:%Y-%m-%d}/${now:%H-%M-%S}"}
  sweep: {dir: "multirun/${now:%Y-%m-%d}/${now:%H-%M-%S}", subdir: "${job_folder:${hydra.job.num}}"}
  callbacks:
    private: {_target_: dd_lightning.experiment.settings.hydra_files.PrivateFolder}
    go_on: {_target_: dd_lightning.launch.sweep.SaysHowToGoOn}
