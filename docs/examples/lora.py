"""Fine-tune a language model with LoRA and Hugging Face's Trainer.

dd-lightning run --learners 2 docs/examples/lora.py [--model NAME] [--text FILE]
"""

import argparse
from pathlib import Path
from pydoc_data.topics import topics

import torch
from peft import LoraConfig, get_peft_model
from transformers import AutoModelForCausalLM, AutoTokenizer, Trainer, TrainingArguments

import dd_lightning

LENGTH = 64  # tokens in a sample


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--model", default="distilbert/distilgpt2", help="on the hub, or a folder")
    parser.add_argument("--text", type=Path, help="default: Python's language reference")
    parser.add_argument("--steps", type=int, default=60)
    given = parser.parse_args()

    text = given.text.read_text("utf-8-sig") if given.text else "\n".join(topics.values())
    ids = AutoTokenizer.from_pretrained(given.model)(text, verbose=False).input_ids
    if len(ids) < LENGTH:
        parser.error(f"--text has {len(ids)} tokens, and needs at least {LENGTH}")
    rows = torch.tensor(ids).unfold(0, LENGTH, LENGTH)
    data = [{"input_ids": row, "labels": row} for row in rows]

    torch.manual_seed(0)  # all learners draw the same adapters
    lora = LoraConfig(r=8, target_modules="all-linear", task_type="CAUSAL_LM")
    model = get_peft_model(AutoModelForCausalLM.from_pretrained(given.model), lora)
    arguments = TrainingArguments(
        "outputs/lora",
        max_steps=given.steps,
        per_device_train_batch_size=2,
        learning_rate=1e-3,
        logging_steps=10,
        save_strategy="no",
        report_to="none",
    )
    callback = dd_lightning.DecoupledDiLoCoCallback()
    Trainer(model, arguments, train_dataset=data, callbacks=[callback]).train()

    callback.load_global()
    if callback.learner.data_slot == 0:  # all learners now hold the same adapter
        model.save_pretrained("outputs/lora/adapter")


if __name__ == "__main__":
    main()
