# For docs/configuration.md: the descriptions of settings that no file in conf/ sets.
learner.data: The data of your own task is split by `shard`, `seed` or `none`. See docs/own_tasks.md.

network.links.PAIR.rtt_ms: The round-trip time. Each direction takes half of it.
network.links.PAIR.up_mbit_s: The bandwidth from a learner to the syncer.
network.links.PAIR.down_mbit_s: The bandwidth from the syncer to a learner.
network.links.PAIR.jitter_ms: Each chunk gets a half-normal extra delay of this scale, but keeps its order.
network.links.PAIR.loss: This share of the packets is lost. What that costs depends on `tcp`.
network.links.PAIR.slow_start: Whether a connection begins with ten packets. Under `reno` and `cubic`, it also does after an idle time.
network.links.PAIR.tcp: The congestion control is `bbr`, as learners take it where the kernel allows, or `cubic` or `reno`. With `none`, there is no window and no slow start.
network.links.PAIR.window_mib: The largest TCP window, of a payload's connections together. Measured pairs of cloud regions have 24 to 27 MiB.

study.arms: Named groups of settings, to which the experiment's own file can refer.
study.arm: The name of the chosen group in `study.arms`.
study.baseline: All runs are compared, seed by seed, with those that have this swept value.
study.curves: The horizontal axes of the loss curves.
study.draw: The measures to draw. An empty list draws the table's first measure.
study.fixed: Stored runs are shown only if they agree with the new ones in these settings or groups.
study.labels: "Other names for swept values in figures and text, such as `{data_parallel: DDP}`."
study.lines: Each value of this setting gets a line. `null` takes all swept settings but `study.x`.
study.maximize: Measures of which more is better, such as `[metrics.val_acc]`, beside those in `task.maximize`. A search for their lowest value draws a warning.
study.minimize: Measures of which less is better. A search for their highest value draws a warning.
study.measures: The columns of the table.
study.question: The question at the top of the report. With `null`, it is made from the swept settings.
study.settings: Further settings that get a column in the table, by their dotted names.
study.stored: The report also shows the rows of this earlier `study_runs.csv`, or those of the `benchmark`.
study.target_loss: The loss for the measure `seconds_to_loss`. `null` takes the highest final loss of the runs that have improved.
study.target_tokens: The number of tokens for the measure `seconds_to_tokens`.
study.timeline: Give `[from, to]` in seconds to draw who computes, waits and sends. This needs `launcher.step_log=true`.
study.x: The setting on the horizontal axis, by its dotted name. `null` takes the first swept number, or with `study.x_label` the first swept setting.
study.x_label: The label of that axis. `null` takes the setting's name.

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

# dd-lightning syncer
learners: The number of learners that the run expects. With `null`, it takes whoever joins.
max_steps: The length of the run in optimizer steps, if it is known.
budget_tokens: The run ends when this many tokens have been merged.
checkpoint_every_s: This is the syncer's name for `checkpoint.every_s`.
checkpoint_keep: This is the syncer's name for `checkpoint.keep`.
checkpoint_history: This is the syncer's name for `checkpoint.history`.
keep_every_tokens: This is the syncer's name for `checkpoint.keep_every_tokens`.
mirror_every_s: This is the syncer's name for `checkpoint.mirror_every_s`.
merge_threads: The number of threads that compute a merge. `auto` takes the syncer's cores, less `reserved_cores`.
reserved_cores: The syncer leaves this many cores to other processes. `null` leaves those of learners on the same machine.
insecure: With `true`, other machines may connect without keys or encryption.
advertise: Learners connect to the syncer's second port directly, at this host.
run_id: The name of the run. If it is empty, a random one is made.
shard: Which of several syncers this is, counted from 0, so `1/3` is the second of three.
other_shards: The addresses of the other syncers, for the first one and for learners that know only that.
planned: The names of the expected learners, so that `status` can say who is missing.
gpu_memory_gb: The memory of the run's smallest GPU, to which `algorithm.fragments=auto` fits the fragments. `null` takes the first learner's.
