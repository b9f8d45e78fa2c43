# Arguments of every learner's lightning.Trainer; others with `+trainer.name=value`.
max_steps: 1000
max_epochs: -1              # the data streams are endless: max_steps ends a learner
accelerator: auto           # a GPU for each rank where there are any, else the CPU; simulated: cpu
precision: null             # 32-true; on a GPU that has it, bf16-mixed for the pretraining tasks
gradient_clip_val: 1.0
accumulate_grad_batches: 1
log_every_n_steps: 10
deterministic: null
limit_train_batches: null
limit_val_batches: 0  # 0: learners do not validate, the evaluator does
val_check_interval: null
check_val_every_n_epoch: null
num_sanity_val_steps: 0
enable_progress_bar: false
enable_model_summary: false
