# Every learner is a group whose ranks hold shards of one model (FSDP1): a unit for each module of
# the task's `unit_classes` and one for the rest. Prefer fsdp2 where the task has both.
name: fsdp
devices: ${oc.decode:'2'}  # ranks of a learner; task.data.batch_size is per rank. A plain number wins over a site's gpus
overrides: null             # where learners differ: {1: {learner: {name: single, devices: 1}}}
step_floor_s: null  # a step takes at least so long, by sleeping; null: launcher.step_floor_s
validate_global: false  # true: its validation also evaluates the global model, as global/val_loss
