"""Train a tiny GPT-2 with Hugging Face's Trainer.

dd-lightning run --learners 2 docs/examples/with_transformers.py
"""

import torch
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainingArguments

import dd_lightning

model = GPT2LMHeadModel(GPT2Config(vocab_size=64, n_positions=16, n_embd=32, n_layer=1, n_head=2))
texts = (torch.randint(64, (2048, 1)) + torch.arange(16)) % 64
data = [{"input_ids": ids, "labels": ids} for ids in texts]
arguments = TrainingArguments("out", max_steps=300, learning_rate=3e-3, save_strategy="no")
callback = dd_lightning.DecoupledDiLoCoCallback()
Trainer(model, arguments, train_dataset=data, callbacks=[callback]).train()
callback.load_global()
