# Every learner is a group whose ranks hold shards of one model (FSDP1): a unit for each module of
# the task's `unit_classes` and one for the rest. Prefer fsdp2 where the task has both.
name: fsdp
devices: ${oc.decode:'2'}  # An interpolation, so that a number is known to be the user's.
