# OpenMoji's drawings and their English names (pip install 'dd-lightning[vision,data]'), split by
# base emoji: an image and its name find each other among those held out. Images of your own:
# task.data.source=webdataset task.data.path=URLS (tars, or a table of paths and captions).
name: vision_language  # The name of the task in reports.

module:
  _target_: dd_lightning.tasks.vision_language.VisionLanguageModule
  objective: contrastive  # The training objective: `contrastive`, `caption` or `both`.
  size: ${task.data.size}
  vocabulary: ${task.data.vocabulary}
  text_length: ${task.data.text_length}
  vit: {patch: 8, width: 64, depth: 3, heads: 4, expansion: 2}
  gpt: {width: 64, depth: 2, heads: 4}  # The size of the text encoder, and of the captioner.
  # The size and the temperature of the contrastive head. A lower temperature overfits.
  contrast: {width: 64, temperature: 0.35, min_temperature: 0.3}
  optimizer:
    # `adamw`, or `muon`, which uses Muon for the blocks' matrices and AdamW for the rest.
    kind: adamw
    muon_lr: 2e-2  # The peak learning rate of Muon, on the same scale as AdamW's.
    muon_momentum: 0.95  # The momentum of Muon.
    lr: 2e-3  # The peak learning rate of AdamW.
    # The learning-rate schedule: `cosine`, `linear`, `constant`, or `wsd` (warm-up, stable, decay).
    schedule: cosine
    warmup_steps: 30
    total_steps: 0  # The length of the schedule. 0 means `trainer.max_steps`.
    weight_decay: 0.1

data:
  _target_: dd_lightning.tasks.vision_language.VisionLanguageDataModule
  # Where the pairs come from: `openmoji`, your own `webdataset`, or prepared `shards`.
  source: openmoji
  path: ""  # The path or URL for the sources `webdataset` and `shards`.
  size: 32  # The side of an image, in pixels.
  # The size of the vocabulary, which has the 256 bytes and the most frequent words.
  vocabulary: 512
  text_length: 32  # The number of tokens in a caption.
  crop_padding: 2  # Training images are shifted at random by up to this many pixels.
  flip: false  # Whether half of the training images are mirrored.
  # The data is prepared in this many shards. Have at least one for each rank of each learner.
  num_shards: 64
  cache_dir: ${oc.env:DD_DATA,data}
  batch_size: 32  # The number of samples in a batch of one rank.
  num_workers: 0
  seed: ${seed}  # The seed of the samples' order.
  # The number of held-out pairs, which are also the candidates for retrieval.
  validation_samples: 1024
  # Validate on `all` samples, or on one of two disjoint halves: `tune` or `report`.
  validation_half: all
