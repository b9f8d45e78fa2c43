"""One epoch of TRL's SFTTrainer: two learners with data="shard" beside two DDP ranks.

python scripts/benchmarks/bench_sft.py [--samples 800] [--seed 0]

LoRA on a pretrained model, on the text of Python's reference manual (pydoc_data, PSF licence), with
default settings of the syncer. The learners' model is read from `dd-lightning export`.
It needs `pip install trl`.
"""

from __future__ import annotations

import argparse
import importlib
import json
import os
import random
import subprocess
import sys
import tempfile
from pathlib import Path
from pydoc_data.topics import topics
from typing import Any

import peft
import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

import dd_lightning

LENGTH = 24
BATCH = 4
HELD_OUT = 128
MOST_S = 3600


def samples(arguments: argparse.Namespace) -> list[list[int]]:
    """Return distinct pieces of the text as token ids. The first `HELD_OUT` are not trained on."""
    paragraphs = dict.fromkeys(
        " ".join(paragraph.split()) for text in topics.values() for paragraph in text.split("\n\n")
    )
    ids = AutoTokenizer.from_pretrained(arguments.model).encode(" ".join(paragraphs), verbose=False)
    pieces = sorted({tuple(ids[at : at + LENGTH]) for at in range(0, len(ids) - LENGTH, LENGTH)})
    return list(map(list, random.Random(0).sample(pieces, HELD_OUT + arguments.samples)))


def train(arguments: argparse.Namespace) -> None:
    """Train as a learner or as a rank, and write down the batches."""
    from datasets import Dataset

    trl = importlib.import_module("trl")
    is_learner = arguments.role == "learners"
    torch.manual_seed(arguments.seed)
    settings = trl.SFTConfig(
        "out",
        num_train_epochs=1,
        per_device_train_batch_size=BATCH,
        learning_rate=1e-3,
        seed=arguments.seed,
        use_cpu=True,
        bf16=False,
        gradient_checkpointing=False,
        save_strategy="no",
        report_to=[],
        disable_tqdm=True,
        ddp_backend=None if is_learner else "gloo",
        loss_type="nll",
    )
    trainer = trl.SFTTrainer(
        AutoModelForCausalLM.from_pretrained(arguments.model),
        settings,
        train_dataset=Dataset.from_dict({"input_ids": samples(arguments)[HELD_OUT:]}),
        peft_config=peft.LoraConfig(task_type="CAUSAL_LM", target_modules="all-linear"),
        callbacks=[dd_lightning.DecoupledDiLoCoCallback(data="shard")] if is_learner else [],
    )
    batches: list[Any] = []
    trainer.model.register_forward_pre_hook(
        lambda _, __, inputs: batches.append(inputs["input_ids"].tolist()), with_kwargs=True
    )
    trainer.train()
    Path(f"{arguments.role}-{os.getpid()}.json").write_text(json.dumps(batches))
    if not is_learner:
        trainer.save_model("ddp")


@torch.no_grad()
def held_out_loss(arguments: argparse.Namespace, adapter: Path | None) -> float:
    """The mean loss for each token."""
    model: Any = AutoModelForCausalLM.from_pretrained(arguments.model)
    model = model if adapter is None else peft.PeftModel.from_pretrained(model, adapter)
    batches = torch.tensor(samples(arguments)[:HELD_OUT]).split(16)
    return float(sum(model(ids, labels=ids).loss for ids in batches)) / len(batches)


def compare(arguments: argparse.Namespace, folder: Path) -> None:
    """Make both runs, and print a line for each."""
    script = [str(Path(__file__).absolute()), *sys.argv[1:], "--as"]
    for command in (
        ["dd_lightning.cli", "run", "--learners", "2", "--folder", "run", *script, "learners"],
        ["dd_lightning.cli", "export", "run", "--format", "hf", "--out", "learners"],
        [
            "torch.distributed.run",
            "--nproc-per-node=2",
            "--master-addr=127.0.0.1",
            "--master-port=29517",
            *script,
            "ddp",
        ],
    ):
        subprocess.run(
            [sys.executable, "-m", *command],
            cwd=folder,
            stdout=sys.stderr,
            check=True,
            timeout=MOST_S,
        )
    print(f"before: held-out loss {held_out_loss(arguments, None):.4f}")
    for role in ("ddp", "learners"):
        by_process = [json.loads(file.read_text()) for file in folder.glob(f"{role}-*.json")]
        seen = [tuple(row) for batches in by_process for batch in batches for row in batch]
        print(
            f"{role}: held-out loss {held_out_loss(arguments, folder / role):.4f}, steps "
            f"{list(map(len, by_process))}, {len(seen)} samples, {len(set(seen))} different"
        )


def main() -> None:
    """Compare, or be one of the processes that train."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--model", default="distilbert/distilgpt2")
    parser.add_argument("--samples", type=int, default=800)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--as", dest="role", help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.role:
        train(arguments)
        return
    with tempfile.TemporaryDirectory() as folder:
        compare(arguments, Path(folder))


if __name__ == "__main__":
    main()
