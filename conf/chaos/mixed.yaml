# Faults of many kinds as a Poisson process (see poisson.yaml).
defaults:
  - /dd_lightning_poisson@_here_
  - _self_

name: mixed
poisson:
  faults:
    - {kind: kill}
    - {kind: pause, seconds: 3}
    - {kind: slow, seconds: 5, factor: 4}
    - {kind: partition, seconds: 3}
    - {kind: bandwidth, seconds: 5, share: 0.001}
    - {kind: kill_syncer}
