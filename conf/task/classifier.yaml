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
  compile: false                 # torch.compile, block by block
  activation_checkpointing: false  # recompute each block in the backward pass
  peak_tflops: null              # of a device, for the MFU; null: by its name
  tf32: true                     # on a GPU, for the products that are in float32
  optimizer:
    kind: adamw                  # or muon: for the blocks' matrices, with AdamW for the rest
    lr: 1e-3                     # of AdamW, at its peak
    muon_lr: ${.lr}              # of Muon, whose steps are then as long as AdamW's
    schedule: cosine             # or wsd (warmup, stable, decay), constant
    warmup_steps: 100
    total_steps: 0               # 0: the Trainer's max_steps
    weight_decay: 0.05

data:
  _target_: dd_lightning.tasks.streaming.ClassStreamDataModule
  train: ""                      # a folder of classes, or webdataset shards with .cls
  validation: null               # null: the validation files beside train, else a held-out part
  classes: null                  # null: the folders' names; a number, a list, or a file of names
  batch_size: 64                 # images a step and rank
  num_workers: 0                 # loader processes of each rank
  validation_samples: 512        # null: all
  shuffle_buffer: 1000           # samples that are shuffled together
  max_skipped: 0.1               # share of bad samples above which the run fails
  seed: ${seed}
