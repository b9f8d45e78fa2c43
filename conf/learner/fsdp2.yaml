# Every learner is a group whose ranks hold shards of one model (FSDP2), as the task's
# LightningModule applies it in `configure_model`.
name: fsdp2
devices: ${oc.decode:'2'}  # An interpolation, so that a number is known to be the user's.
