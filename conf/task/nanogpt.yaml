# nanoGPT's small character-level GPT (0.8M parameters), for experiment=nanogpt.
name: nanogpt  # in reports

module:
  _target_: dd_lightning.tasks.text.nanogpt.NanoGPTModule
  gpt:
    vocabulary: ${task.data.vocabulary}
    max_length: ${task.data.sequence_length}
    width: 128
    depth: 4
    heads: 4
    positions: learned           # or rope
    tie_embeddings: true
  optimizer:
    kind: adamw                  # or muon: for matrices, with AdamW for the rest
    lr: 1e-3
    muon_lr: ${.lr}
    muon_momentum: 0.95
    schedule: cosine
    total_steps: 0
    weight_decay: 0.1
    warmup_steps: 100
    beta2: 0.99                  # of AdamW

data:
  _target_: dd_lightning.tasks.text.nanogpt.CharacterData
  path: ""                       # a text file of up to 32 MiB, whose last tenth is held out
  global_batch_size: 12          # sequences in a step of all learners together
  sequence_length: 64            # characters
  vocabulary: 65                 # the most different characters
  seed: ${seed}                  # of the windows' order
