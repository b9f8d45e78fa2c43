# By default, no network is emulated, and learners connect straight to the syncer.
name: none
regions: [local]
syncer_region: local
