# A language model of transformers, dense or with experts, on your text: docs/pretraining.md.
name: causal_lm  # The name of the task in reports.

module:
  _target_: dd_lightning.tasks.models.CausalLMModule
  # A model's name on the hub, its folder, or one of `tiny`, `tiny_moe`, `ladder_35m`, `ladder_180m`
  # and `ladder_1300m`.
  model: tiny
  pretrained: false  # Whether training starts from the model's pretrained weights.
  # A tokenizer's name on the hub, its folder, or `bytes`. `null` takes the language model's.
  tokenizer: null
  # Changes to the model's configuration, as in `+task.module.config.num_hidden_layers=4`.
  config: {}
  lora: null  # To train only adapters, give the fields of PEFT's `LoraConfig`, such as `{r: 16}`.
  z_loss: 0.0  # The coefficient of the z-loss, the squared logarithm of the softmax's normalizer.
  document_masks: false  # Whether attention is blocked between the documents of a packed sequence.
  # The path of a Jinja chat template. `null` takes the tokenizer's, or else a plain one.
  chat_template: null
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
  _target_: dd_lightning.tasks.streaming.TextStreamDataModule
  # The training text: a file, folder, glob, brace list or URL, or a mixture `{PATH: weight}`.
  train: ""
  # The validation data. `null` takes the validation files beside the training data, or else holds
  # out a part of it. `{NAME: DATA}` gives each of several sets a loss of its own.
  validation: null
  text_field: text  # The column or JSON key that holds the text.
  sequence_length: 1024  # The number of tokens in a sequence.
  batch_size: 8  # The number of samples in a batch of one rank.
  # The loader processes of each rank. `auto` takes up to 2 on a GPU, and none on a CPU.
  num_workers: auto
  validation_samples: 512  # The number of samples in a validation. `null` takes all.
  shuffle_buffer: 1000  # This many samples are shuffled together.
  shuffle_bytes: 134217728  # The most memory that the shuffle buffer takes in a loader process.
  # `mixed` alternates between files. `sequential` reads them one by one, and holds other samples out.
  order: mixed
  max_skipped: 0.1  # A learner fails if it has to skip more than this share of its samples.
  seed: ${seed}  # The seed of the samples' order.
