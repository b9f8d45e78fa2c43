# For docs/configuration.md: the descriptions of a task's settings that no file in conf/ sets.
task.data.caption_column: The column of a table that holds the caption. `null` tries the usual names.
task.data.image_column: The column of a table that holds the image. `null` tries the usual names.
task.data.classes: The classes of the `zero_shot` images. `null` takes them from the data.
task.data.encoding: The encoding of text files that have no byte order mark, such as `cp1252` or `shift_jis`.
task.data.group_losses: Whether the validation also logs a loss for each group of samples.
task.data.pin_memory: Whether batches use pinned memory. `null` pins them when training on a GPU.
task.data.split: How the samples are split between learners, such as `iid` or `dirichlet`.
task.data.split_alpha: Under `split=dirichlet`, a smaller value makes the learners' data less alike.
task.data.split_seed: The seed of `split=dirichlet`.
task.data.token_dtype: The dtype of token files that declare none. `null` means uint16, or a wider type if the vocabulary needs it or every second id would be 0.
task.data.tokenizer: The tokenizer of the text. `null` takes the module's. Token ids are checked against the module's `vocab_size`.
task.module.attention: The attention kernel of a model of transformers. `null` takes its default.
task.module.gpt.dropout: The dropout probability in the attention, the MLP and the embedding.
task.module.gpt.positions: The positional encoding is `rope` or `learned`.
task.module.gpt.tie_embeddings: Whether the input embedding and the output head share one tensor.
task.module.optimizer.decay_share: The schedule `wsd` decays over this share of the steps.
task.module.optimizer.eps: The epsilon of AdamW.
task.module.optimizer.final_ratio: The last learning rate, as a share of the peak.
task.module.optimizer.muon_nesterov: Whether Muon uses Nesterov momentum.
