"""What do narrower strips and other merge rules cost, and what suits Muon?

python scripts/studies/study_merges.py [--seeds 1 2 3] [--show]

Four learners train on the text of `study_rates.py` in virtual time. The rates are not tuned.
"""

from __future__ import annotations

from collections.abc import Sequence

from stored_runs import Overrides, StoredRuns
from study_rates import PLAIN, RESULTS, TASKS, losses, markdown, parser_of


def whitened(option: str) -> Overrides:
    """Return the setting of the rule `whitened_average` with one option, such as "tile:16"."""
    rule = "dd_lightning.algorithm.merge.WhitenedAverage"
    return {"algorithm.merge": f"{{_target_:{rule},{option}}}"}


WIDE = TASKS["text"].at(0.004) | {"task.module.gpt.width": 128, "seed": 1}
MERGES: dict[str, Overrides] = {
    "`auto`, whole matrices": {},
    "strips of half the width": whitened("tile:64"),
    "strips of an eighth": whitened("tile:16"),
    "no whitening": {"algorithm.merge": "average"},
    "`whitened`": {"algorithm.merge": "whitened"},
    "`rda`": {"algorithm.merge": "rda"},
}
MUON_RATES = (0.016, 0.008)
MUON_STEPS = 720
MUON_ARMS: dict[str, Overrides] = {
    "one plain Trainer": PLAIN,
    "data-parallel": {**PLAIN, "task.data.batch_size": 16},
    "4 learners": {},
    "4 learners, whitened": {"algorithm.merge": "whitened_average"},
}


def with_muon(rate: float) -> dict[str, object]:
    """Return the settings of a run whose Muon and AdamW both have this rate."""
    optimizer = {"task.module.optimizer.kind": "muon", "task.module.optimizer.muon_lr": rate}
    return {**TASKS["text"].at(rate), **optimizer, "trainer.max_steps": MUON_STEPS}


def tables(runs: StoredRuns, seeds: Sequence[int]) -> list[str]:
    """Return the table of merges and that of Muon as Markdown."""
    merges = [[name, losses(runs, {**WIDE, **given}, seeds)] for name, given in MERGES.items()]
    muon = [
        [name, *(losses(runs, {**with_muon(rate), **given}, seeds) for rate in MUON_RATES)]
        for name, given in MUON_ARMS.items()
    ]
    rates = [f"rate {rate:g}" for rate in MUON_RATES]
    return [markdown(["merge", "loss"], merges), markdown(["with Muon", *rates], muon)]


def main() -> None:
    options = parser_of(__doc__, [1]).parse_args()
    runs = StoredRuns(options.folder / RESULTS.name, trains=not options.show)
    print(*tables(runs, options.seeds), sep="\n\n")


if __name__ == "__main__":
    main()
