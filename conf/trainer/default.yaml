# These are the arguments of each learner's Trainer in a task. Add others with
# `+trainer.NAME=VALUE`.
max_steps: 1000  # The length of the run, in optimizer steps.
# With -1, only `max_steps` ends the run. The built-in tasks' data streams are endless.
max_epochs: -1
accelerator: auto  # `auto` gives each rank a GPU if there are any. A simulation then uses the CPU.
# `null` means `32-true`, or `bf16-mixed` for a pretraining task on a GPU that supports it.
precision: null
gradient_clip_val: 1.0
accumulate_grad_batches: 1
log_every_n_steps: 10
deterministic: null
limit_train_batches: null
limit_val_batches: 0  # With 0, learners leave the validation to the evaluator.
val_check_interval: null
check_val_every_n_epoch: null
num_sanity_val_steps: 0
enable_progress_bar: false
enable_model_summary: false
