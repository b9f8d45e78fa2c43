# An image classifier of torchvision on your classes: docs/pretraining.md.
name: classifier  # in reports

module:
  _target_: dd_lightning.tasks.models.ClassifierModule
  model: resnet18                # a classifier of torchvision.models
  pretrained: false              # true: torchvision's default weights; or a state dict's file
  image_size: 224                # pixels of a side
  min_crop: 0.08                 # least share of an image's area in a random training crop
  flip: true                     # mirror half of the training images
  label_smoothing: 0.0
  train: ${task.data.train}      # for the number of classes
  classes: ${task.data.classes}
  columns: ["${task.data.image_column}", "${task.data.label_column}"]  # for the number of classes
  compile: false                 # torch.compile, block by block
  activation_checkpointing: false  # recompute each block in the backward pass
  peak_tflops: null              # of a device, for the MFU; null: by its name
  tf32: true                     # on a GPU, for the products that are in float32
  optimizer:
    kind: adamw                  # or muon: for the blocks' matrices, with AdamW for the rest
    lr: 1e-3                     # of AdamW, at its peak
    muon_lr: ${.lr}              # of Muon, whose steps are then as long as AdamW's
    muon_momentum: 0.95          # of Muon
    schedule: cosine             # or wsd (warmup, stable, decay), constant
    warmup_steps: 100
    total_steps: 0               # 0: the Trainer's max_steps
    weight_decay: 0.05

data:
  _target_: dd_lightning.tasks.streaming.ClassStreamDataModule
  train: ""                      # images in classes: docs/data.md
  validation: null               # null: the validation files beside train, else a held-out part
  classes: null                  # null: the data's own names; a number, a list, or a file of names
  image_column: null             # of Parquet or Arrow; null: a usual name
  label_column: null             # of Parquet or Arrow; null: a usual name
  batch_size: 64                 # images a step and rank
  num_workers: auto              # loader processes of each rank; auto: up to 8 on a GPU, else 0
  validation_samples: 512        # null: all
  shuffle_buffer: 1000           # samples that are shuffled together
  shuffle_bytes: 134217728       # the most memory that these take in a loader process
  order: mixed                   # or sequential: the order and the held-out part of 0.2.0
  max_skipped: 0.1               # share of bad samples above which the run fails
  seed: ${seed}
