# Hydra's joblib launcher with two jobs at a time. The number stands here and not in a study, so
# that the command line can choose another launcher, which has no such setting.
defaults:
  - joblib
  - _self_

n_jobs: 2
