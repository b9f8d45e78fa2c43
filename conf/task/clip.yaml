# CLIP or SigLIP, a model of open_clip, on your images with captions: docs/pretraining.md.
name: clip  # in reports
module:
  _target_: dd_lightning.tasks.models.CLIPModule
  model: ViT-B-32                # of open_clip.list_models(), tiny, hf-hub:NAME, an export's folder
  pretrained: false              # a tag of open_clip or a file; true for hf-hub:, folders, towers of timm or transformers
  pretrained_towers: [image, text]  # those that take the pretrained weights
  lock: null                     # image or text: this pretrained tower is not trained, and not sent
  unlocked_groups: 0             # its last groups of layers that are trained nevertheless
  micro_batch_size: null         # pairs that pass the towers at a time; the loss takes the whole batch
  aug_cfg: {}                    # as open_clip's: '+task.module.aug_cfg.scale=[0.4,1.0]'
  loss: clip                     # or siglip
  config: {}                     # fields that differ: +task.module.config.vision_cfg.image_size=160
  prompts: simple                # for zero-shot accuracy: 7; openai: the 80 of published figures
  decay_positions: false         # true: weight decay on the positional embeddings too
  compile: false                 # torch.compile, block by block
  activation_checkpointing: false  # recompute each block in the backward pass
  peak_tflops: null              # of a device, for the MFU; null: by its name
  tf32: true                     # on a GPU, for the products that are in float32
  optimizer:
    kind: adamw                  # or muon: for the blocks' matrices, with AdamW for the rest
    lr: 5e-4                     # of AdamW, at its peak
    muon_lr: ${.lr}              # of Muon, whose steps are then as long as AdamW's
    muon_momentum: 0.95          # of Muon
    schedule: cosine             # or wsd (warmup, stable, decay), constant
    warmup_steps: 100
    total_steps: 0               # 0: the Trainer's max_steps
    weight_decay: 0.2
    beta2: 0.98
    eps: 1e-6

data:
  _target_: dd_lightning.tasks.streaming.CaptionStreamDataModule
  train: ""                      # images with captions: docs/data.md
  validation: null               # null: the validation files beside train, else a held-out part
  zero_shot: null                # a folder of classes, for zero-shot accuracy
  image_folder: null             # of the paths in a table or JSON file; null: near that file
  batch_size: 64                 # pairs a step and rank
  num_workers: auto              # loader processes of each rank; auto: up to 8 on a GPU, else 0
  validation_samples: 512        # null: all
  shuffle_buffer: 1000           # samples that are shuffled together
  shuffle_bytes: 134217728       # the most memory that these take in a loader process
  order: mixed                   # or sequential: the order and the held-out part of 0.2.0
  max_skipped: 0.1               # share of bad samples above which the run fails
  seed: ${seed}
