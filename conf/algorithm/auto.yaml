# The default preset. It adapts to the run's length, learners and links, and prints what it chose.
defaults:
  - paper
  - _self_
preset: auto
# `auto` takes 24, or 12 if the run has fewer than 720 steps or an unknown length. It takes more if
# the GPU's memory needs smaller fragments.
fragments: auto
sync_every: auto  # `auto` takes the same number as it does for the fragments.
weights: auto  # `auto` is `proportional`, but a resumed run keeps its rule.
# `auto` is the weighted average. Under Adam it is whitened, as far as the syncer has time.
merge: auto
apply: auto  # `auto` overwrites, but rebases if more than H / 5 steps would be lost.
# `auto` is `int4` on good links, and `auto_int2` is `int2`. Under both, a slow link gets fewer bits,
# and then fewer rounds.
codec: auto
peer_state: auto  # `auto` takes the state unless its transfer would last more than H steps.
# `auto` takes a learning rate of 1, and a momentum that grows with the number of learners.
outer: {lr: auto, momentum: auto}
