# A ViT of 59k parameters on 1797 digits of 8x8 pixels, which lie in scikit-learn's package. With
# task.data.size and classes of their own: source=openmoji (drawings in 9 groups; size=32), folder
# (path=...: a folder of images for each class), webdataset (path=URLS: png or jpg, and cls).
name: vision  # The name of the task in reports.

module:
  _target_: dd_lightning.tasks.vision.VisionModule
  architecture: vit  # `vit`, or `resnet`, which has BatchNorm and 78,000 parameters.
  size: ${task.data.size}
  classes: ${task.data.classes}
  vit: {patch: 2, width: 48, depth: 3, heads: 4, expansion: 2}
  resnet: {width: 16, depth: 1}
  optimizer:
    # `adamw`, or `muon`, which uses Muon for the blocks' matrices and AdamW for the rest.
    kind: adamw
    muon_lr: 2e-2  # The peak learning rate of Muon, on the same scale as AdamW's.
    muon_momentum: 0.95  # The momentum of Muon.
    lr: 4e-3  # The peak learning rate of AdamW.
    # The learning-rate schedule: `cosine`, `linear`, `constant`, or `wsd` (warm-up, stable, decay).
    schedule: cosine
    warmup_steps: 30
    total_steps: 0  # The length of the schedule. 0 means `trainer.max_steps`.
    weight_decay: 0.1

data:
  _target_: dd_lightning.tasks.vision.VisionDataModule
  # Where the images come from: `digits`, `openmoji`, your own `folder` or `webdataset`, or prepared
  # `shards`.
  source: digits
  path: ""  # The path or URL for the sources `folder`, `webdataset` and `shards`.
  size: 8  # The side of an image, in pixels.
  classes: 10  # The number of classes in the source.
  crop_padding: 0  # Training images are shifted at random by up to this many pixels.
  flip: false  # Whether half of the training images are mirrored.
  # The data is prepared in this many shards. Have at least one for each rank of each learner.
  num_shards: 64
  split: iid  # How the images are split between learners: `iid`, by `class`, or `dirichlet`.
  split_alpha: 0.5  # Under `split=dirichlet`, a smaller value makes the learners' data less alike.
  split_seed: ${seed}  # The seed of `split=dirichlet`.
  group_losses: false  # Whether the validation also logs a loss for each group of samples.
  cache_dir: ${oc.env:DD_DATA,data}
  batch_size: 16  # The number of samples in a batch of one rank.
  num_workers: 0
  seed: ${seed}  # The seed of the samples' order.
  validation_samples: 512  # The number of samples in a validation.
  # Validate on `all` samples, or on one of two disjoint halves: `tune` or `report`.
  validation_half: all
