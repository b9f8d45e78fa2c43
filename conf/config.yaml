# The default choice of each group. A folder in `conf/` has a group's choices, and
# dd_lightning/experiment/settings/ has every setting's default, bounds and help.
defaults:
  - dd_lightning_defaults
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

hydra:
  job: {name: launch, chdir: false}
  run: {dir: "outputs/${now:%Y-%m-%d}/${now:%H-%M-%S}"}
  sweep: {dir: "multirun/${now:%Y-%m-%d}/${now:%H-%M-%S}", subdir: "${job_folder:${hydra.job.num}}"}
  callbacks:
    private: {_target_: dd_lightning.experiment.settings.hydra_files.PrivateFolder}
    go_on: {_target_: dd_lightning.launch.sweep.whole.SaysHowToGoOn}
