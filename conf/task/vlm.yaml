# Image tokens into a language model (LLaVA), on captions or conversations: docs/pretraining.md.
name: vlm  # The name of the task in reports.
module:
  _target_: dd_lightning.tasks.models.VLMModule
  # The image encoder: a SigLIP, CLIP, DINOv2 or ViT by its hub name or folder, or `tiny` or
  # `siglip_b16`.
  vision: tiny
  language: tiny  # The language model, named as in `task=causal_lm`.
  # Whether the parts from the hub or a folder start from their pretrained weights.
  pretrained: false
  freeze: []  # The pretrained parts that are not trained: `vision`, `language` or both.
  # To train the language model through adapters, give the fields of PEFT's `LoraConfig`, such as
  # `{r: 16}`.
  lora: null
  # The side of an image in pixels, a multiple of the patch size. `null` takes the encoder's own.
  image_size: null
  # A tokenizer's name on the hub, its folder, or `bytes`. `null` takes the language model's.
  tokenizer: null
  config: {}  # Changes to the language model's configuration.
  caption_length: 64  # Captions are truncated to this many tokens.
  # Conversations are truncated to this many tokens, including those of images. `null` allows up to
  # 2,048.
  conversation_length: null
  # The path of a Jinja chat template. `null` takes the tokenizer's, or else a plain one.
  chat_template: null
  # The peak learning rate of each part. `auto` takes `optimizer.lr`, but at most 5e-5 for a
  # pretrained part.
  part_lr: {vision: auto, projector: auto, language: auto}
  # The attention kernel: `sdpa`, `eager`, `flex_attention` or `flash_attention_2`. `null` takes the
  # model's default.
  attention: null
  compile: false  # Whether each block is compiled with `torch.compile`.
  # Whether each block is recomputed in the backward pass, to save memory.
  activation_checkpointing: false
  # The peak TFLOPS of one device, for the MFU. `null` looks it up by the device's name.
  peak_tflops: null
  tf32: true  # Whether a GPU uses TF32 for matrix products in float32.
  optimizer:
    # `adamw`, or `muon`, which uses Muon for the blocks' matrices and AdamW for the rest.
    kind: adamw
    lr: 6e-4  # The peak learning rate of AdamW.
    muon_lr: ${.lr}  # The peak learning rate of Muon, on the same scale as AdamW's.
    muon_momentum: 0.95  # The momentum of Muon.
    # The learning-rate schedule: `cosine`, `linear`, `constant`, or `wsd` (warm-up, stable, decay).
    schedule: cosine
    warmup_steps: 100
    total_steps: 0  # The length of the schedule. 0 means `trainer.max_steps`.
    weight_decay: 0.1
data:
  _target_: dd_lightning.tasks.streaming.CaptionStreamDataModule
  train: ""  # The training images with their captions or conversations. See docs/data.md.
  # The validation data. `null` takes the validation files beside the training data, or else holds
  # out a part of it. `{NAME: DATA}` gives each of several sets a loss of its own.
  validation: null
  text: null  # Plain text to mix in, named as the training data of `task=causal_lm`.
  text_batch_size: 0  # The number of plain-text sequences in a batch of one rank.
  text_length: 128  # The number of tokens in such a sequence.
  text_validation: null  # Plain text whose loss shows whether the language model forgets.
  # Image paths in a table or JSON file are relative to this folder. `null` looks near that file.
  image_folder: null
  batch_size: 16  # The number of samples in a batch of one rank.
  # The loader processes of each rank. `auto` takes up to 8 on a GPU, and none on a CPU.
  num_workers: auto
  validation_samples: 512  # The number of samples in a validation. `null` takes all.
  shuffle_buffer: 1000  # This many samples are shuffled together.
  shuffle_bytes: 134217728  # The most memory that the shuffle buffer takes in a loader process.
  # `mixed` alternates between files. `sequential` reads them one by one, and holds other samples out.
  order: mixed
  max_skipped: 0.1  # A learner fails if it has to skip more than this share of its samples.
  seed: ${seed}  # The seed of the samples' order.
