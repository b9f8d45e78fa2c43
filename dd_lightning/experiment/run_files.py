"""Knows which files in a run's folder a launch writes. No other file there is ever replaced.

A launch refuses a folder in which it would overwrite somebody else's file, and a sweep that plays
a job anew removes these files alone.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Iterator
from pathlib import Path

from dd_lightning.errors import SettingError, some_names
from dd_lightning.files import PARTIAL, naming_errors, write_atomically
from dd_lightning.host.users import make_own_folder
from dd_lightning.records.tape import PAGE, TAPE
from dd_lightning.syncer.folder import CONFIG, SYNCER_CONFIG

KEYS = "keys"  # a folder
JOB = "job.json"  # in the folder of a run: what the launcher records of a job of a sweep
SPANS = "virtual_steps.csv"  # in a simulated learner's folder, if launcher.step_log is true
FIGURE_TITLES = {  # by the names of their files, in the order of the report
    "metric": "The task's own metric against tokens",
    "loss_tokens": "Validation loss against tokens",
    "loss_time": "Validation loss against time",
    "loss_sets": "Validation loss of each set against tokens",
    "loss_train": "Training loss of each learner",
    "agreement": "Agreement of the contributions",
    "timeline": "Learners, rounds and versions",
    "bytes_per_second": "Bytes on the wire",
    "contributors": "Contributors of each merge",
    "tokens_lost": "Where the tokens went",
}
MARK = ".dd_lightning"  # a launch has begun in this folder, even if it has not come to a tape
MARK_TEXT = "dd_lightning keeps a run in this folder.\n"


def _below(folders: str, names: str) -> Iterator[str]:
    return (f"{folder}/{name}" for folder in folders.split() for name in names.split())


_N = "[0-9]*"
_CHECKPOINT = "step-*[0-9].ckpt"
KEY_FILES = tuple(
    _below("keys", "syncer.key recovery.key learner-*.key operator-*.key allowed.yaml")
)
REPORT = (
    PAGE,
    *(f"figures/{name}.{suffix}" for name in FIGURE_TITLES for suffix in ("png", "svg")),
)
WRITTEN = (
    *(CONFIG, SYNCER_CONFIG, "proxy.json", "code.json", "data_account*.json"),
    *("faults.jsonl", "evaluations.jsonl", "summary.json"),
    *("prepare.log", "proxy.log", "evaluator.log", "syncer.log", f"syncer-{_N}.log"),
    *(TAPE, f"{TAPE}.{_N}.old"),
    f"{TAPE}*.parts/*.jsonl.gz",
    f"shard-*-of-*/{TAPE}",
    *REPORT,
    "examples/[0-9].jpg",
    "loggers/*.json",
    "tensorboard/events.out.tfevents.*",
    *_below("wandb", "offline-run-* run-* latest-run debug.log debug-internal.log"),
    *_below("sites", "*.site *.changes.json *.unreachable"),
    *_below("jobs", f"learner-* syncer-{_N}"),
    *_below(
        "syncer shard-*-of-*/syncer",
        "lock epoch started successor last_cut result status.json ports.json mirror.json "
        f"summary_state.json {_CHECKPOINT} best/{_CHECKPOINT} undone/{_CHECKPOINT} "
        f"parts/{_N}-*.{_N}.ckpt cuts/c{_N}.ckpt cuts/c{_N}.json",
    ),
    *_below(
        "learners/*",
        "learner.log data_slot mfu.txt steps.csv virtual_steps.csv faults.jsonl orders.jsonl "
        f"site-{_N}.json data_account*.json cuts/c{_N}.ckpt "
        "csv/version_*/metrics.csv csv/version_*/hparams.yaml",
    ),
    *_below(
        "learners/*/checkpoints learners/*/checkpoints.before-*",
        f"last.ckpt last-v{_N}.ckpt epoch={_N}-step={_N}.ckpt {_CHECKPOINT} .learners",
    ),
)


def written_files(folder: Path, patterns: Iterable[str] = (*WRITTEN, *KEY_FILES)) -> list[Path]:
    """Return the entries of a folder that bear the names of a run's files, finished or not.

    A folder among them, such as a sharded checkpoint, is the product's as a whole.
    """
    both = (name for pattern in patterns for name in (pattern, f"{pattern}.*{PARTIAL}"))
    found = {path for pattern in both for path in folder.glob(pattern)}
    # What lies behind a link to a folder is elsewhere, and so is not this run's.
    inside = folder.resolve()
    return sorted(path for path in found if path.parent.resolve().is_relative_to(inside))


def check_unused(folder: Path, patterns: Iterable[str] = (*WRITTEN, *KEY_FILES)) -> None:
    """Raise SettingError if the folder has files that a run would take for its own."""
    if found := written_files(folder, patterns):
        names = some_names(str(path.relative_to(folder)) for path in found)
        raise SettingError(
            f"the run's folder is {str(folder)!r}, where dd_lightning would overwrite {names}; "
            "allowed: a folder without such files. Move them away, or give another folder."
        )


def claim_folder(folder: Path) -> None:
    """Mark the folder as a run's, before a launch writes there. Keys that it holds are used.

    Raises:
        SettingError: it has files of somebody else that the run would overwrite.
    """
    if not any((folder / name).exists() for name in (MARK, JOB, TAPE)):
        check_unused(folder, WRITTEN)
        with naming_errors(folder):
            make_own_folder(folder)
        write_atomically(folder / MARK, MARK_TEXT)


def claim_report(folder: Path) -> None:
    """Refuse to draw a report over files of somebody else, beside a syncer started by hand."""
    if any((folder / name).exists() for name in (MARK, JOB, SYNCER_CONFIG)):
        return  # a launch has claimed these names
    page = folder / PAGE
    if not (page.is_file() and b"dd_lightning" in page.read_bytes()):
        check_unused(folder, REPORT)
    write_atomically(folder / MARK, MARK_TEXT)


def remove_empty_folders(folder: Path, removed: Iterable[Path]) -> None:
    """Remove the folders below `folder` that have held these entries, and are empty now."""
    parents = {parent for path in removed for parent in path.relative_to(folder).parents[:-1]}
    for parent in sorted(parents, reverse=True):
        with contextlib.suppress(OSError):  # it holds other files
            (folder / parent).rmdir()
