# At sites that share no disk: syncer and evaluator here, and a file for each site, which `dd-lightning
# join` runs there, by hand or through SSH. See docs/sites.md.
defaults:
  - local
  - _self_

name: sites  # local | slurm | ray | sites: choose it as launcher=NAME
sites: null  # a YAML file or a mapping of names to each site's settings, or a list of names
listen: null  # null: tcp://0.0.0.0:29400, or loopback where every site has a tunnel
address: null  # tcp://HOST:PORT that sites dial; null: this machine's name and the port of listen
keys: true  # all connections are encrypted, with keys made in the run folder
queue_s: 3600.0  # the run waits so long for a site that is away
setup: ""  # lines of shell before what SSH, Slurm or Ray start at a site: modules, environment
ssh_command: ssh  # with options, as "ssh -F other_config"
