# This launcher starts the syncer and the evaluator here, and writes a file for each site. There,
# `dd-lightning join` runs that file, by hand or through SSH. See docs/sites.md.
defaults:
  - local
  - _self_

name: sites  # The launcher's name. Choose it with `launcher=local`, `slurm`, `ray` or `sites`.
sites: null  # The sites, as a YAML file, a mapping of names to settings, or a list of names.
# The address at which the syncer listens. `null` means `tcp://0.0.0.0:29400`, or loopback if every
# site has a tunnel.
listen: null
# The `tcp://HOST:PORT` to which sites connect. `null` means this machine's name, with the port of
# `launcher.listen`.
address: null
# With `syncers=N`, the `tcp://HOST:PORT` of each syncer after the first, if they are to run on other
# machines. Each gets a file for `dd-lightning join`. `null` means that all run here.
other_syncers: null
keys: true  # The run gets key files in its folder, which other machines need.
# If nobody trains, the run waits this many seconds for learners that are queued or offline.
queue_s: 3600.0
setup: ""  # Shell commands that run at a site before SSH, Slurm or Ray start a process there.
ssh_command: ssh  # The SSH client with its options, such as `ssh -F other_config`.
