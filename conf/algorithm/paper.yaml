# Decoupled DiLoCo with the paper's rules, for long runs. docs/methods.md lists the differences.
preset: paper  # Settings that you do not give take their values from this preset.
fragments: 24  # The number of parts, P, into which the model is split. Each is merged separately.
# How tensors are assigned to fragments: `balanced`, `layer`, `strided`, `tensor` or `{_target_:
# ...}`.
fragmentation: balanced
sync_every: 24  # The sync interval, H: the optimizer steps between two merges of the same fragment.
overlap: 2  # A merge is due this many steps (tau) after a learner has copied the fragment.
# A round needs this many uploads, K, before its grace window begins. With `all`, it needs every
# learner's.
quorum: 1
# How long a round waits for further uploads: by the learners' measured `lateness`, by the rule of
# the `paper`, or `none`.
grace_rule: lateness
# How much each learner counts in a merge: `proportional` to its tokens, by the paper's rule
# `tokens` (tokens² / steps), or `uniform`.
weights: tokens
# The rule that combines the learners' updates: `average`, `whitened_average`, `rda`, `rda_rows`,
# `whitened`, `adaptive`, `isotropic`, `iso_c`, `sparse_average` or `{_target_: ...}`.
merge: rda
# What happens to the steps that a learner makes during a merge: `overwrite` drops them, `rebase`
# adds them to the merged weights, and `mix` blends both weights.
apply: overwrite
mix_alpha: 0.5  # Under `apply=mix`, a learner keeps this share of its own weights.
# With `never`, learners do not wait for merges. With `overlap`, a learner waits for a merge that is
# overdue, which makes training synchronous.
wait: never
# A regular expression for tensors that are plainly averaged, as embeddings are. `auto` finds the
# output heads.
average_tensors: auto
# A regular expression for tensors that are not merged, so each learner keeps its own.
local_tensors: ''
# Whether buffers, such as BatchNorm's statistics, are averaged. With `false`, each learner keeps
# its own.
buffers: true
grace_safety: 0.8  # The grace window may use this share of the time until the merge is due.
# The longest grace window, in median steps. `null` means the larger of 2 and H / 6.
grace_cap: null
# The syncer's outer optimizer. It is SGD with Nesterov momentum, unless you name a `_target_`.
outer: {lr: 0.7, momentum: 0.9}
# The compression on the network: `none`, `bf16`, `int8`, `int4`, `int2`, `int1`, `topk` or
# `{_target_: ...}`.
codec: int4
# The most rounds that are open at once. `auto` goes by the latency and the step time.
max_in_flight: auto
# The first round waits for this many learners, for up to `timeouts.start`. `null` means the quorum.
min_learners: null
# The data is split into this many parts, and further learners are refused. With `null`, there is a
# part for each planned learner, and further ones share a part.
max_learners: null
# If fewer learners are left than the quorum, `degrade` merges those, and `wait` pauses the merges.
on_lost_quorum: degrade
# The syncer refuses an update of this many times the usual size. `null` turns that check off.
max_norm_ratio: 5
# Under `codec=auto`, the work of a learner that has missed more merges of a fragment than this is
# dropped.
max_stale: 20
# With `run`, learning-rate schedules and the end follow the run's step. With `own`, each learner
# counts its own steps.
clock: run
# Whether a learner that joins without a checkpoint copies a peer's optimizer state: `always`, or
# `never`, in which case it warms up its learning rate.
peer_state: always
