# Byte-level GPT (247k parameters) on real English. Other text: task.data.source=sotu (7 MB by npm),
# or task.data.source=folder task.data.path=... (docs/data.md). Prepared once per machine.
name: text  # The name of the task in reports.

module:
  _target_: dd_lightning.tasks.text.GPTModule
  gpt:
    vocabulary: ${task.data.vocabulary}
    max_length: ${task.data.sequence_length}
    width: 96
    depth: 2
    heads: 4
    positions: rope  # The positional encoding: `rope` or `learned`.
    tie_embeddings: true
    dropout: 0.0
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
  _target_: dd_lightning.tasks.text.TextDataModule
  # Where the text comes from: `docs`, `sotu`, your own `folder`, or prepared `shards`.
  source: docs
  path: ""  # The files, glob or URL for the sources `folder` and `shards`.
  sequence_length: 64  # The number of tokens in a sequence.
  tokenizer: bytes  # `bytes`, `bpe`, a Hugging Face tokenizer, or `none` for token files.
  # The size of the vocabulary, such as 1024 for `bpe`. Compare tokenizers by
  # `metrics.bits_per_byte`.
  vocabulary: 256
  max_bytes: 2500000  # Only this much of the text is used. The run says what it leaves out.
  # The data is prepared in this many shards. Have at least one for each rank of each learner.
  num_shards: 64
  # How the text is split between learners: `iid`, `dirichlet`, by `era` for `sotu`, or by `group`
  # for other sources.
  split: iid
  split_alpha: 0.5  # Under `split=dirichlet`, a smaller value makes the learners' data less alike.
  split_seed: ${seed}  # The seed of `split=dirichlet`.
  group_losses: false  # Whether the validation also logs a loss for each group of samples.
  cache_dir: ${oc.env:DD_DATA,data}
  batch_size: 8  # The number of samples in a batch of one rank.
  num_workers: 0
  seed: ${seed}  # The seed of the samples' order.
  validation_samples: 512  # The number of samples in a validation.
  # Validate on `all` samples, or on one of two disjoint halves: `tune` or `report`.
  validation_half: all
