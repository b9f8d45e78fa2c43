# One experiment: `dd-lightning launch experiment=smoke`, `-m` for a sweep. The
# groups are the folders beside this file; every key below can be set on the command line.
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

mode: processes  # processes | simulate: a simulated run in virtual time
learners: 4  # independent learners, each a process or a group of them
syncers: 1  # that share the model; each needs its part of the memory and of the traffic
seed: 1  # of the data's order, initial values and all that is drawn
network:  # beside the settings of the profile
  rtt_ms: null  # the latency of every link, as its round-trip time; null: as the profile says
  mbit_s: null  # the bandwidth of every link, in each direction; null: as the profile says
budget: {tokens: null}  # schedule and end follow the merged share of so many; null: the steps
syncer: {}  # any setting of `dd-lightning syncer`, as syncer.advertise=HOST
merge_threads: auto  # threads that share each merge; auto: the cores that the syncer has free
evaluate:
  every_s: 30  # the newest checkpoint's validation loss is measured at most so often
  accelerator: auto  # auto: on the last GPU of the syncer's machine, if it has any | cpu
  timeout_s: 3600  # for the last evaluation
  points: null  # mode=simulate: further evaluations, evenly over the steps; null: 10 in a sweep, else 0
checkpoint:  # of the syncer
  every_s: auto  # seconds between two, also a learner's; auto: 30, and more as the model grows
  keep: 3  # the newest ones that stay
  history: null  # older ones that stay, further apart with age; null: 12
  keep_every_tokens: null  # a snapshot that stays for good, whenever so many more are merged
  mirror_every_s: null  # between two copies to launcher.mirror; null: 600, or 20 times a given every_s
objective: validation_loss  # what a run returns to a sweeper: a measure, or a list of some
hydra:
  job: {name: launch, chdir: false}
  run: {dir: "outputs/${now:%Y-%m-%d}/${now:%H-%M-%S}"}
  sweep: {dir: "multirun/${now:%Y-%m-%d}/${now:%H-%M-%S}", subdir: "${job_folder:${hydra.job.num}}"}
  callbacks: {go_on: {_target_: dd_lightning.lab.launch.sweep.SaysHowToGoOn}}
