# An image classifier of torchvision on your classes: docs/pretraining.md.
name: classifier  # The name of the task in reports.

module:
  _target_: dd_lightning.tasks.models.ClassifierModule
  model: resnet18  # The name of a classifier in `torchvision.models`.
  # `true` starts from torchvision's default weights. You can also name a state dict's file.
  pretrained: false
  image_size: 224  # The side of an image, in pixels.
  min_crop: 0.08  # A random training crop covers at least this share of the image.
  flip: true  # Whether half of the training images are mirrored.
  label_smoothing: 0.0
  train: ${task.data.train}  # The module counts its classes in this data.
  classes: ${task.data.classes}
  # The module reads these columns to count its classes.
  columns: ["${task.data.image_column}", "${task.data.label_column}"]
  compile: false  # Whether each block is compiled with `torch.compile`.
  # Whether each block is recomputed in the backward pass, to save memory.
  activation_checkpointing: false
  # The peak TFLOPS of one device, for the MFU. `null` looks it up by the device's name.
  peak_tflops: null
  tf32: true  # Whether a GPU uses TF32 for matrix products in float32.
  optimizer:
    # `adamw`, or `muon`, which uses Muon for the blocks' matrices and AdamW for the rest.
    kind: adamw
    lr: 1e-3  # The peak learning rate of AdamW.
    muon_lr: ${.lr}  # The peak learning rate of Muon, on the same scale as AdamW's.
    muon_momentum: 0.95  # The momentum of Muon.
    # The learning-rate schedule: `cosine`, `linear`, `constant`, or `wsd` (warm-up, stable, decay).
    schedule: cosine
    warmup_steps: 100
    total_steps: 0  # The length of the schedule. 0 means `trainer.max_steps`.
    weight_decay: 0.05

data:
  _target_: dd_lightning.tasks.streaming.ClassStreamDataModule
  train: ""  # The training images with their classes. See docs/data.md.
  # The validation data. `null` takes the validation files beside the training data, or else holds
  # out a part of it. `{NAME: DATA}` gives each of several sets a loss of its own.
  validation: null
  # The classes, as a number, a list, or a file of names. `null` takes them from the data.
  classes: null
  image_column: null  # The column of a table that holds the image. `null` tries the usual names.
  label_column: null  # The column of a table that holds the label. `null` tries the usual names.
  batch_size: 64  # The number of samples in a batch of one rank.
  # The loader processes of each rank. `auto` takes up to 8 on a GPU, and none on a CPU.
  num_workers: auto
  validation_samples: 512  # The number of samples in a validation. `null` takes all.
  shuffle_buffer: 1000  # This many samples are shuffled together.
  shuffle_bytes: 134217728  # The most memory that the shuffle buffer takes in a loader process.
  # `mixed` alternates between files. `sequential` reads them one by one, and holds other samples out.
  order: mixed
  max_skipped: 0.1  # A learner fails if it has to skip more than this share of its samples.
  seed: ${seed}  # The seed of the samples' order.
