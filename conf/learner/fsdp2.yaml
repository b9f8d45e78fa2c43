# Every learner is a group whose ranks hold shards of one model (FSDP2), as the task's
# LightningModule applies it in `configure_model`.
name: fsdp2
# The number of ranks of a learner. More than one needs `ddp`, `fsdp` or `fsdp2`. A number that you
# give wins over a site's `gpus`.
devices: ${oc.decode:'2'}
# Settings for single learners, by their number, as in `{1: {trainer: {precision: bf16-mixed}}}`.
overrides: null
# The learner sleeps so that each step takes at least this many seconds. `null` means
# `launcher.step_floor_s`.
step_floor_s: null
# Whether a learner's validation also evaluates the global model, as `global/val_loss`.
validate_global: false
