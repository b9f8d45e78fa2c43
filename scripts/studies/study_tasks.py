"""Do four learners end ahead of one machine on each kind of task, also when they are killed?

python scripts/studies/study_tasks.py --text input.txt [--tasks images lora] [--show] [--publish]

Every machine has the same batch and makes the same steps of AdamW, in virtual time. One machine,
the learners and data-parallel training each get their best rate, from a seed and a half of the
held-out data that no table uses. Stored runs are not made again; give another --folder to repeat
them.
"""

from __future__ import annotations

import argparse
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import islice
from pathlib import Path
from typing import Any

import pandas as pd
import stored_runs
import tuning
from benchmark_tables import RESULTS_PAGE, spread_cell, verdict, write_into
from stored_runs import Overrides, StoredRuns
from study_rates import PLAIN, TUNING_SEED, parser_of

from dd_lightning.lab.report.study import markdown

RESULTS = tuning.RESULTS.with_name("task_runs.jsonl")
PAGE = RESULTS_PAGE
PHOTOS = Path("data/fashion_mnist")
TEXTS = Path("data/fine_tuning")
PAIRS = Path("data/fashion_pairs")
PAIR_COUNT = 5000
HELD_OUT = 400  # the last of each half
GARMENTS = "top trouser pullover dress coat sandal shirt sneaker bag boot"  # by their labels
PHOTO_COUNT = 20_000
OLD_DOCUMENTS = 8
LEAST_CHARACTERS = 500_000
MACHINES = 4
STEP_S = 0.25
MODEL = "EleutherAI/pythia-14m"
RATES = tuple(0.001 * 2.0**power for power in range(-7, 8))
ALONE = "one machine"
LEARNERS = "four learners"
KILLS = "with kills"
RDA = "`merge=rda`"
DATA_PARALLEL = "data-parallel"
NO_MOMENTUM = "`outer.momentum=0`"


@dataclass(frozen=True)
class Task:
    """A model with its data.

    Attributes:
        batch_size: of one machine.
        rate: where its tuning begins.
        metrics: the label of each figure that the table shows, by its logged name.
        is_own: it is not one of `conf/task`, so each of its settings is added with a `+`.
        held_out: the settings that name a half of the held-out data, as `{half}`.
    """

    settings: Overrides
    batch_size: int
    rate: float
    metrics: Mapping[str, str] = field(default_factory=lambda: {"loss": "loss"})
    steps: int = 240
    is_own: bool = False
    held_out: Mapping[str, str] = field(default_factory=lambda: {"validation_half": "{half}"})

    def run(self, arm: str, rate: float, seed: int) -> dict[str, object]:
        """Return a run's settings. Data-parallel training is one process with all batches."""
        half = "tune" if seed == TUNING_SEED else "report"
        own = {
            "task.module.lr" if self.is_own else tuning.RATE: rate,
            "task.data.batch_size": self.batch_size * (MACHINES if arm == DATA_PARALLEL else 1),
            **{
                f"task.data.{name}": pattern.format(half=half)
                for name, pattern in self.held_out.items()
            },
            **self.settings,
        }
        if self.is_own:
            own = {"~task": "text", **{f"+{name}": value for name, value in own.items()}}
        common = {"mode": "simulate", "seed": seed, "learners": MACHINES, "evaluate.every_s": 9999}
        common |= {"simulate.step_s": STEP_S, "trainer.max_steps": self.steps}
        arms = {ALONE: PLAIN, DATA_PARALLEL: PLAIN, KILLS: self._kills}
        arms |= {RDA: {"algorithm.merge": "rda"}, NO_MOMENTUM: {"algorithm.outer.momentum": 0}}
        return {**own, **common, **arms.get(arm, {})}

    @property
    def _kills(self) -> Overrides:
        """Three learners are killed once each, and are away for a twelfth of the run."""
        faults = (
            f"{{kind:kill,target:{learner},at_step:{(learner + 1) * self.steps // 4}}}"
            for learner in range(3)
        )
        return {
            "chaos": "plan",
            "chaos.faults": f"[{','.join(faults)}]",
            "simulate.restart_s": self.steps * STEP_S / 12,
            "checkpoint.every_s": self.steps * STEP_S / 8,
        }


def _below(prefix: str, **settings: object) -> dict[str, object]:
    return {f"task.{prefix}.{name}": value for name, value in settings.items()}


def _fine_tuning(rate: float, **module: object) -> Task:
    settings = _below("module", _target_="fine_tuning_task.FineTuning", model=MODEL, **module)
    settings |= _below("data", _target_="fine_tuning_task.Texts", model=MODEL, folder=TEXTS)
    settings |= {"task.name": "fine_tuning", "task.data.seed": "${seed}"}
    metrics = {"loss": "loss", "old_loss": "loss on its old domain"}
    return Task(settings, 1, rate, metrics, steps=72, is_own=True)


_GPT, _VIT = (_below(f"module.{part}", width=32, depth=1, heads=2) for part in ("gpt", "vit"))
_TEXT = _GPT | _below("data", source="sotu")
_IMAGES = _VIT | _below("data", source="folder", path=PHOTOS, size=28, validation_samples=2048)
_PAIRS = {"task.data.validation_samples": HELD_OUT, "task.module.optimizer.warmup_steps": 6}
_CLIP = {
    "task": "clip",
    "task.data.train": PAIRS / "train-prompts.tar",
    "task.module.model": "tiny",
    "+task.module.config.vision_cfg": "{image_size:28,patch_size:14,width:32,layers:1}",
    "+task.module.config.text_cfg": "{width:8,heads:1,layers:1}",
}
_VLM = {
    "task": "vlm",
    "task.data.train": PAIRS / "train-names.tar",
    "+task.module.config.num_hidden_layers": 1,
    **_below("module", image_size=24, caption_length=9),
}
TASKS = {
    "text": Task(_TEXT, 4, 0.016),
    "experts": Task(_TEXT | {"task": "text_moe"}, 4, 0.016),
    "images": Task(
        _IMAGES | {"task": "vision", "task.module.vit.patch": 7},
        16,
        0.008,
        {"loss": "loss", "accuracy": "accuracy"},
    ),
    "contrastive": Task(
        _PAIRS | _CLIP,
        16,
        0.004,
        {"zero_shot_accuracy": "zero-shot accuracy"},
        steps=72,
        held_out={"validation": f"{PAIRS}/{{half}}-prompts.tar", "zero_shot": f"{PAIRS}/{{half}}"},
    ),
    "captions": Task(
        _PAIRS | _VLM,
        8,
        0.004,
        {"caption_accuracy": "exactly right captions"},
        steps=72,
        held_out={"validation": f"{PAIRS}/{{half}}-names.tar"},
    ),
    "fine_tuning": _fine_tuning(0.000125),
    "lora": _fine_tuning(0.002, lora_rank=8),
}


class MetricRuns(StoredRuns):
    """Also stores each run's final metrics, and how often its learners joined."""

    def measure(self, command: str) -> dict[str, Any]:
        summary = stored_runs.summary_of(command)
        figures = {"loss": stored_runs.loss_in(summary), **summary["metrics"]}
        figures |= {"joins": sum(learner["joins"] for learner in summary["per_learner"].values())}
        return {name: round(value, 4) for name, value in figures.items() if value is not None}


def measure(runs: StoredRuns, task: Task, arm: str, seeds: Sequence[int]) -> pd.DataFrame:
    """Return the rate and the metrics of each seed. Kills do not change the learners' rate."""
    tuned = LEARNERS if arm == KILLS else arm
    rows = []
    if trials := tuning.search(
        lambda point: runs.loss(task.run(tuned, point["rate"], TUNING_SEED)),
        {"rate": task.rate},
        space={"rate": RATES},
    ):
        best = trials[0][1]
        found = (runs.figures(task.run(arm, best["rate"], seed)) for seed in seeds)
        rows = [best | run for run in found if run]
    return pd.DataFrame(rows, columns=["rate", *task.metrics])


def table(runs: StoredRuns, names: Sequence[str], seeds: Sequence[int], arms: Sequence[str]) -> str:
    """Return a row for each metric of each task. A word compares a figure with the first arm's."""
    rows = []
    for name in names:
        found = {arm: measure(runs, TASKS[name], arm, seeds) for arm in arms}
        for metric, label in TASKS[name].metrics.items():
            row = {"task": f"`{name}`", "metric": label}
            for arm, its in found.items():
                row[arm] = spread_cell(its[metric])
                if arm != arms[0] and len(its):
                    row[arm] += f", {verdict(its[metric], found[arms[0]][metric])}"
            rows.append(row)
    return markdown(rows)


def tables(runs: StoredRuns, names: Sequence[str], seeds: Sequence[int]) -> dict[str, str]:
    """Return the page's tables by the names of their marks."""
    found = {"tasks": table(runs, names, seeds, [ALONE, LEARNERS, KILLS, DATA_PARALLEL])}
    if short := [name for name in names if name in ("captions", "fine_tuning", "lora")]:
        found["pretrained"] = table(runs, short, seeds, [LEARNERS, NO_MOMENTUM, RDA])
    return found


def write_photos(source: Path, folder: Path) -> None:
    """Write Fashion-MNIST's first photos into a folder for each class."""
    from study_vlm import read_photos

    if not source.is_dir():
        raise SystemExit(f"{source} is no folder: install dataset-fashion-mnist, or give --photos.")
    photos, labels = read_photos(source, "train", PHOTO_COUNT)
    for number, (photo, label) in enumerate(zip(photos, labels, strict=True)):
        (folder / str(label)).mkdir(exist_ok=True)
        photo.save(folder / str(label) / f"{number}.png")


def write_pairs(source: Path, folder: Path) -> None:
    """Write Fashion-MNIST's photos with their garments' names as captions, bare and in prompts.

    The held-out halves are of its test photos, and are also sorted into a folder for each class.
    """
    import webdataset
    from open_clip import SIMPLE_IMAGENET_TEMPLATES as PROMPTS
    from study_vlm import read_photos

    if not source.is_dir():
        raise SystemExit(f"{source} is no folder: install dataset-fashion-mnist, or give --photos.")
    train, test = (
        list(zip(*read_photos(source, split, count), strict=True))
        for split, count in (("train", PAIR_COUNT), ("t10k", 2 * HELD_OUT))
    )
    for part, rows in {"train": train, "tune": test[:HELD_OUT], "report": test[HELD_OUT:]}.items():
        names, prompts = (str(folder / f"{part}-{kind}.tar") for kind in ("names", "prompts"))
        with webdataset.TarWriter(names) as bare, webdataset.TarWriter(prompts) as worded:
            for number, (photo, label) in enumerate(rows):
                name = GARMENTS.split()[label]
                sample = {"__key__": str(number), "png": photo}
                bare.write(sample | {"txt": name})
                worded.write(sample | {"txt": PROMPTS[number % len(PROMPTS)](name)})
                if part != "train":
                    (folder / part / name).mkdir(parents=True, exist_ok=True)
                    photo.save(folder / part / name / f"{number}.png")


def write_texts(source: Path | None, folder: Path) -> None:
    """Write the text to fine-tune on, and State of the Union addresses as the old domain."""
    from fine_tuning_task import NEW_TEXT, OLD_TEXT

    from dd_lightning.tasks.text.sotu import sotu_documents

    if source is None or not source.is_file() or source.stat().st_size < LEAST_CHARACTERS:
        raise SystemExit(
            f"--text is {source}; allowed: a file of {LEAST_CHARACTERS} bytes or more."
        )
    (folder / NEW_TEXT).write_text(source.read_text())
    addresses = islice(sotu_documents(), OLD_DOCUMENTS)
    (folder / OLD_TEXT).write_bytes(b"\n\n".join(address.text for address in addresses))


def prepare(folder: Path, write: Callable[[Any, Path], None], source: Path | None) -> None:
    """Fill a folder unless it exists. It gets its name only when it is complete."""
    if not folder.exists():
        partial = folder.with_suffix(".partial")
        partial.mkdir(parents=True, exist_ok=True)
        write(source, partial)
        partial.rename(folder)


def add_data_options(parser: argparse.ArgumentParser) -> None:
    """Add the options that say where the text and the photos are."""
    parser.add_argument("--text", type=Path, help="to fine-tune on; ours is tiny Shakespeare")
    parser.add_argument(
        "--photos",
        type=Path,
        default="/usr/share/datasets/fashion-mnist",
        help="its .gz files; default: where Debian's dataset-fashion-mnist has them",
    )


def main() -> None:
    parser = parser_of(__doc__, [1, 2, 3])
    parser.add_argument("--tasks", nargs="+", choices=TASKS, default=list(TASKS))
    add_data_options(parser)
    parser.add_argument("--publish", action="store_true", help="write the tables into the manual")
    given = parser.parse_args()
    if not given.show and any(TASKS[name].is_own for name in given.tasks):
        prepare(TEXTS, write_texts, given.text)
    if not given.show and "images" in given.tasks:
        prepare(PHOTOS, write_photos, given.photos)
    if not given.show and {"contrastive", "captions"} & set(given.tasks):
        prepare(PAIRS, write_pairs, given.photos)
    runs = MetricRuns(given.folder / RESULTS.name, trains=not given.show)
    for mark, text in tables(runs, given.tasks, given.seeds).items():
        print(text)
        if given.publish:
            write_into(PAGE, text, mark)


if __name__ == "__main__":
    main()
