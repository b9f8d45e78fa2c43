# Every learner is one process on one device.
name: single  # single | ddp | fsdp | fsdp2
devices: ${oc.decode:'1'}  # processes of a learner; more than 1 with ddp, fsdp and fsdp2. A plain number wins over a site's gpus
overrides: null             # where learners differ: {1: {trainer: {precision: bf16-mixed}}}
step_floor_s: null  # a step takes at least so long, by sleeping; null: launcher.step_floor_s
validate_global: false  # true: its validation also evaluates the global model, as global/val_loss
