# This launcher starts the syncer and the evaluator here, and writes a file for each site. There,
# `dd-lightning join` runs that file, by hand or through SSH. See docs/sites.md.
defaults:
  - /dd_lightning_sites@_here_
  - _self_

name: sites
listen: null
keys: true
queue_s: 3600.0
