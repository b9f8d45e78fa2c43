# Ordinary data-parallel training, the baseline: a ring all-reduce of the gradients at every step.
# Under mode=simulate. What is not set here has no effect, and says so where it is changed.
defaults:
  - diloco
  - _self_
preset: data_parallel  # no preset: the baseline, which has no syncer
elastic: false          # true: goes on without members that are lost, and takes them back
downscale_s: 2.0        # elastic: everybody stalls so long when a member is lost
upscale_s: 2.0          # elastic: and so long when members come back
