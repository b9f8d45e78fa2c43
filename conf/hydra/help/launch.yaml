# What `dd-lightning launch --help` prints.
app_name: dd-lightning launch
template: |
  usage: dd-lightning launch [-m] [--config-dir DIR] [GROUP=CHOICE ...] [KEY=VALUE ...]

  Train a task: start a syncer and learners, evaluate the global model, and write a report.
  The run's folder is outputs/DATE/TIME, or what hydra.run.dir names.

  Examples:
    dd-lightning launch experiment=smoke network=us_eu chaos=kill_learner
    dd-lightning launch task=causal_lm task.data.train=my_texts learners=2 hydra.run.dir=runs/a
    dd-lightning launch hydra.run.dir=runs/a launcher.resume=last

  options:
    -m                Sweep: make one run for each combination of values, as in seed=1,2,3.
    --learners N      Start this many learners, as learners=N does.
    --sites FILE|NAMES
                      Train on machines that share no disk, as `dd-lightning run --sites` does.
    --folder DIR      Write the run's checkpoints, logs and report here.
    --config-dir DIR  Also look in this folder for tasks, networks and experiments.
    --details         Show all columns of the live table.
    --cfg job         Print all settings of the run, and start nothing.
    --hydra-help      List Hydra's other options.

  groups and their choices:
  $APP_CONFIG_GROUPS
header: ""
footer: ""
