# OpenMoji's drawings and their English names (pip install 'dd-lightning[vision,data]'), split by
# base emoji: an image and its name find each other among those held out. Images of your own:
# task.data.source=webdataset task.data.path=URLS (tars, or a table of paths and captions).
name: vision_language  # in reports

module:
  _target_: dd_lightning.tasks.vision_language.VisionLanguageModule
  objective: contrastive         # contrastive | caption | both
  size: ${task.data.size}
  vocabulary: ${task.data.vocabulary}
  text_length: ${task.data.text_length}
  vit: {patch: 8, width: 64, depth: 3, heads: 4, expansion: 2}
  gpt: {width: 64, depth: 2, heads: 4}  # of the text encoder, and of the captioner
  contrast: {width: 64, temperature: 0.35, min_temperature: 0.3}  # a lower temperature overfits
  optimizer:
    kind: adamw                  # or muon: for matrices, with AdamW for the rest
    muon_lr: 2e-2                # of the matrices under kind=muon
    muon_momentum: 0.95          # of Muon
    lr: 2e-3
    schedule: cosine             # or wsd, constant
    warmup_steps: 30
    total_steps: 0               # 0: the Trainer's max_steps
    weight_decay: 0.1

data:
  _target_: dd_lightning.tasks.vision_language.VisionLanguageDataModule
  source: openmoji               # openmoji | webdataset | shards
  path: ""                       # of webdataset; of shards (prepared before): a folder or URL
  size: 32                       # pixels of a side
  vocabulary: 512                # 256 bytes, and the most frequent words of the names
  text_length: 32                # ids of a name
  crop_padding: 2                # training images move by at most so many pixels
  flip: false                    # and every second one is mirrored
  num_shards: 64                 # at least data slots x ranks
  cache_dir: ${oc.env:DD_DATA,data}
  batch_size: 32                 # pairs a step and rank
  num_workers: 0
  seed: ${seed}                  # order only: data slots are disjoint whatever it is
  validation_samples: 1024       # all that are held out: the candidates of retrieval
  validation_half: all           # tune | report: every second sample, none in both
