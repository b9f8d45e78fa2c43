# CLIP or SigLIP, a model of open_clip, on your images with captions: docs/pretraining.md.
name: clip  # The name of the task in reports.
module:
  _target_: dd_lightning.tasks.models.CLIPModule
  # A name from `open_clip.list_models()`, `tiny`, `hf-hub:NAME`, or the folder of an export.
  model: ViT-B-32
  # A model of timm as the image tower, by name or folder. `null` keeps that of `model`.
  image_tower: null
  # A model of transformers as the text tower, by name or folder. `null` keeps that of `model`.
  text_tower: null
  # The weights to start from, as a tag of open_clip or a file. Give `true` for `hf-hub:`, a folder,
  # or towers of timm or transformers.
  pretrained: false
  pretrained_towers: [image, text]  # The towers that get the pretrained weights.
  # With `image`, `text` or a list of both, these pretrained towers are neither trained nor sent.
  lock: null
  unlocked_groups: 0  # This many last groups of layers of the locked tower are still trained.
  # This many pairs pass through the towers at a time, while the loss contrasts the whole batch.
  micro_batch_size: null
  aug_cfg: {}  # open_clip's augmentation settings, as in `'+task.module.aug_cfg.scale=[0.4,1.0]'`.
  loss: clip  # The contrastive loss: `clip` or `siglip`.
  # Changes to the model's configuration, as in `+task.module.config.vision_cfg.image_size=160`.
  config: {}
  # The prompts for the zero-shot accuracy: 7 `simple` ones, or the 80 of `openai`, which published
  # figures use.
  prompts: simple
  decay_positions: false  # Whether the weight decay also applies to the positional embeddings.
  compile: false  # Whether each block is compiled with `torch.compile`.
  # Whether each block is recomputed in the backward pass, to save memory.
  activation_checkpointing: false
  # The peak TFLOPS of one device, for the MFU. `null` looks it up by the device's name.
  peak_tflops: null
  tf32: true  # Whether a GPU uses TF32 for matrix products in float32.
  optimizer:
    # `adamw`, or `muon`, which uses Muon for the blocks' matrices and AdamW for the rest.
    kind: adamw
    lr: 5e-4  # The peak learning rate of AdamW.
    muon_lr: ${.lr}  # The peak learning rate of Muon, on the same scale as AdamW's.
    muon_momentum: 0.95  # The momentum of Muon.
    # The learning-rate schedule: `cosine`, `linear`, `constant`, or `wsd` (warm-up, stable, decay).
    schedule: cosine
    warmup_steps: 100
    total_steps: 0  # The length of the schedule. 0 means `trainer.max_steps`.
    weight_decay: 0.2
    beta2: 0.98  # The decay of AdamW's second moment.
    eps: 1e-6

data:
  _target_: dd_lightning.tasks.streaming.CaptionStreamDataModule
  train: ""  # The training images with their captions. See docs/data.md.
  # The validation data. `null` takes the validation files beside the training data, or else holds
  # out a part of it. `{NAME: DATA}` gives each of several sets a loss of its own.
  validation: null
  zero_shot: null  # The images for the zero-shot accuracy, with a folder for each class.
  # Image paths in a table or JSON file are relative to this folder. `null` looks near that file.
  image_folder: null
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
