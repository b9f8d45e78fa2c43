# nanoGPT's small character-level GPT (0.8M parameters), for experiment=nanogpt.
name: nanogpt  # The name of the task in reports.

module:
  _target_: dd_lightning.tasks.text.nanogpt.NanoGPTModule
  gpt:
    vocabulary: ${task.data.vocabulary}
    max_length: ${task.data.sequence_length}
    width: 128
    depth: 4
    heads: 4
    positions: learned  # The positional encoding: `rope` or `learned`.
    tie_embeddings: true
  optimizer:
    # `adamw`, or `muon`, which uses Muon for the blocks' matrices and AdamW for the rest.
    kind: adamw
    lr: 1e-3  # The peak learning rate of AdamW.
    muon_lr: ${.lr}  # The peak learning rate of Muon, on the same scale as AdamW's.
    muon_momentum: 0.95  # The momentum of Muon.
    # The learning-rate schedule: `cosine`, `linear`, `constant`, or `wsd` (warm-up, stable, decay).
    schedule: cosine
    total_steps: 0  # The length of the schedule. 0 means `trainer.max_steps`.
    weight_decay: 0.1
    warmup_steps: 100
    beta2: 0.99  # The decay of AdamW's second moment.

data:
  _target_: dd_lightning.tasks.text.nanogpt.CharacterData
  path: ""  # A text file of up to 32 MiB. Its last tenth is held out.
  global_batch_size: 12  # The number of sequences in a step of all learners together.
  sequence_length: 64  # The number of tokens in a sequence.
  vocabulary: 65  # The text may have at most this many different characters.
  seed: ${seed}  # The seed of the samples' order.
