# A ViT of 59k parameters on 1797 digits of 8x8 pixels, which lie in scikit-learn's package. With
# task.data.size and classes of their own: source=openmoji (drawings in 9 groups; size=32), folder
# (path=...: a folder of images for each class), webdataset (path=URLS: png or jpg, and cls).
name: vision  # in reports

module:
  _target_: dd_lightning.tasks.vision.VisionModule
  architecture: vit              # or resnet (BatchNorm, 78k parameters)
  size: ${task.data.size}
  classes: ${task.data.classes}
  vit: {patch: 2, width: 48, depth: 3, heads: 4, expansion: 2}
  resnet: {width: 16, depth: 1}
  optimizer:
    kind: adamw                  # or muon: for matrices, with AdamW for the rest
    muon_lr: 2e-2                # of the matrices under kind=muon
    muon_momentum: 0.95          # of Muon
    lr: 4e-3
    schedule: cosine             # or wsd, constant
    warmup_steps: 30
    total_steps: 0               # 0: the Trainer's max_steps
    weight_decay: 0.1

data:
  _target_: dd_lightning.tasks.vision.VisionDataModule
  source: digits                 # digits | openmoji | folder | webdataset | shards
  path: ""                       # of folder, webdataset and shards (prepared before; a URL too)
  size: 8                        # pixels of a side
  classes: 10                    # how many the source has
  crop_padding: 0                # training images move by at most so many pixels
  flip: false                    # and every second one is mirrored
  num_shards: 64                 # at least data slots x ranks
  split: iid                     # iid | class | dirichlet
  split_alpha: 0.5               # of dirichlet: the smaller, the less alike
  split_seed: ${seed}            # of dirichlet
  group_losses: false            # also a validation loss of each group
  cache_dir: ${oc.env:DD_DATA,data}
  batch_size: 16                 # images a step and rank
  num_workers: 0
  seed: ${seed}                  # order only: data slots are disjoint whatever it is
  validation_samples: 512
  validation_half: all           # tune | report: every second sample, none in both
