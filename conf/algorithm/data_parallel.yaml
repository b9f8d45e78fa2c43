# The baseline: ordinary data-parallel training, which all-reduces the gradients at every step. It
# needs `mode=simulate`. Other settings of the algorithm have no effect, and the run says so.
defaults:
  - diloco
  - _self_
preset: data_parallel  # This selects the baseline, which has no syncer.
elastic: false  # With `true`, training continues without a lost machine, and takes it back later.
downscale_s: 2.0  # In elastic training, all machines stall for this many seconds when one is lost.
upscale_s: 2.0  # In elastic training, all machines stall for this many seconds when one returns.
