"""Which parts of the default merge matter, and where could it harm?

python scripts/studies/study_merges.py [--show] [--seeds 1 2 3]

Four learners in virtual time, with a cosine schedule and rates that are not tuned. The first table
has other merges on a wider model. The second has the default beside `rda` in other settings.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from unittest import mock

from stored_runs import Overrides, StoredRuns, command_of
from study_quality import RESULTS, Arm, Task, text

DATA = Path("data", "study_merges")
NEW_FROM = "1960"  # the era of the addresses that are fine-tuned on


def rule(name: str, **options: object) -> dict[str, object]:
    """Return the setting for a class of `merge_variants`."""
    given = "".join(f",{key}:{value}" for key, value in options.items())
    return {"algorithm.merge": f"{{_target_:merge_variants.{name}{given}}}"}


WIDE = Arm().overrides(text(128, 1, 512, steps=300, global_batch=16), 0.004, seed=1)
NO_ROWS = {"algorithm.average_tensors": "none"}  # embeddings and heads are matrices like any other
ISOLOCO = rule("IsoLoCo") | NO_ROWS
PUBLISHED = {"algorithm.outer.lr": 1.8, "algorithm.outer.momentum": 0.8}
MERGES: dict[str, Overrides] = {
    "`whitened`": {},
    "`rda`": {"algorithm.merge": "rda"},
    "`rda_rows`": {"algorithm.merge": "rda_rows"},
    "strips of half the width": rule("Whitened", tile=64),
    "of an eighth": rule("Whitened", tile=16),
    "5 Newton-Schulz steps": rule("NewtonSchulz"),
    "the same in bf16": rule("NewtonSchulz", bf16=True),
    "2 steps": rule("NewtonSchulz", iterations=2),
    "one whitening matrix for 4 merges": rule("Reused"),
    "IsoLoCo, our outer step": ISOLOCO,
    "IsoLoCo, its own (1.8, 0.8)": ISOLOCO | PUBLISHED,
}


def language_model(part: str, steps: int, rate: float) -> dict[str, object]:
    """Return the settings of a tiny Llama on the old or the new addresses."""
    return {
        "task": "causal_lm",
        "mode": "simulate",
        "evaluate.every_s": 9999,
        "trainer.max_steps": steps,
        "task.data.train": DATA / f"{part}.jsonl",
        "task.data.sequence_length": 32,
        "task.data.batch_size": 4,
        "task.module.optimizer.lr": rate,
        "task.module.optimizer.warmup_steps": 20,
    }


RESNET = Task(200, 32, 0.016, {"task": "vision", "task.module.architecture": "resnet"})
PRETRAINED = {"task.module.model": DATA / "base", "task.module.pretrained": True}
SETTINGS: dict[str, Overrides] = {
    "4,800 steps, 170 tokens a parameter": Arm().overrides(text(32, 1, 512, 4800, 16), 0.008, 1),
    "Muon inside": Arm(4, "muon").overrides(text(32, 1, 512, 300, 16), 0.016, 1),
    "a ResNet on digits": Arm().overrides(RESNET, RESNET.rate, 1),
    "the same at a 32nd of the rate": Arm().overrides(RESNET, RESNET.rate / 32, 1),
    "text at a 32nd of the rate": Arm().overrides(text(32, 1, 512, 300, 16), 0.016 / 32, 1),
    "GPT-2's vocabulary": language_model("old", 120, 0.008)
    | {"task.module.tokenizer": "openai-community/gpt2"},
    "fine-tuning": language_model("new", 120, 0.001) | PRETRAINED,
    "LoRA": language_model("new", 120, 0.004) | PRETRAINED | {"task.module.lora": "{r:8}"},
}


def prepare() -> None:
    """Write the addresses as files, and pretrain a model on the old ones, unless that is done."""
    from dd_lightning.tasks.text.sotu import sotu_documents

    if (DATA / "base").exists():
        return
    DATA.mkdir(parents=True, exist_ok=True)
    with (DATA / "old.jsonl").open("w") as old, (DATA / "new.jsonl").open("w") as new:
        for address in sotu_documents():
            words = address.text.decode().split()
            for start in range(0, len(words), 100):
                row = json.dumps({"text": " ".join(words[start : start + 100])})
                print(row, file=new if NEW_FROM in address.group else old)
    alone = {"learners": 1, "task.data.batch_size": 16, "hydra.run.dir": DATA / "run"}
    for command in (
        f"launch {command_of(language_model('old', 1000, 0.004) | alone)}",
        f"export {DATA / 'run'} --format hf --out {DATA / 'base'}",
    ):
        words = [sys.executable, "-m", "dd_lightning.cli", *command.split()]
        subprocess.run(words, check=True, stdout=sys.stderr, timeout=3600)


def losses(runs: StoredRuns, settings: Overrides, seeds: Sequence[int]) -> str:
    """Return a cell with the loss of each seed."""
    with contextlib.ExitStack() as stack:
        if runs.trains and NO_ROWS.items() <= settings.items():  # the setting covers only heads
            names = "dd_lightning.learner.values.embedding_names"
            stack.enter_context(mock.patch(names, return_value=set()))
        found = [runs.loss({**settings, "seed": seed}) for seed in seeds]
    return ", ".join(f"{loss:.3f}" for loss in found if loss is not None)


def tables(runs: StoredRuns, seeds: Sequence[int]) -> list[str]:
    """Return both tables as Markdown."""
    merges, settings = ["| merge | loss |", "|---|---|"], ["| | default | `rda` |", "|---|---|---|"]
    for name, given in MERGES.items():
        merges.append(f"| {name} | {losses(runs, {**WIDE, **given}, seeds)} |")
    for name, given in SETTINGS.items():
        cells = (losses(runs, one, seeds) for one in (given, {**given, **MERGES["`rda`"]}))
        settings.append(f"| {name} | {' | '.join(cells)} |")
    return ["\n".join(merges), "\n".join(settings)]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--show", action="store_true", help="run nothing, and show what is stored")
    parser.add_argument("--seeds", type=int, nargs="+", default=[1])
    parser.add_argument("--folder", type=Path, default=RESULTS.parent, help="of the results file")
    options = parser.parse_args()
    runs = StoredRuns(options.folder / RESULTS.name, trains=not options.show)
    if runs.trains:
        prepare()
    print(*tables(runs, options.seeds), sep="\n\n")


if __name__ == "__main__":
    main()
