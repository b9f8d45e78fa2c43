"""Compute a run again from its event log, and check that every merge is the same, bit for bit.

The log says which learners took part in each merge, and at which steps. All gradients, weights and
merges are computed again, up to the first difference. The exit code is 0 if all are equal, and 1 if
not. It is 2 if the log cannot be replayed, for example if its release had other arithmetic.

With --merge, --outer, --quorum or --set, the run is also replayed with that change. The command
prints both validation losses, and each round's contributors, norm and agreement.

Examples:
  dd-lightning replay runs/a
  dd-lightning replay runs/a --merge average
"""

from __future__ import annotations

import argparse
import json
import logging
import os
import tempfile
import warnings
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from dd_lightning.algorithm.checks import MERGE_RULES
from dd_lightning.commands.parsing import OneLineParser
from dd_lightning.errors import SettingError
from dd_lightning.records import read_tape
from dd_lightning.settings.masking import is_record_of
from dd_lightning.stored.event_log import further_logs
from dd_lightning.syncer.folder import CONFIG
from dd_lightning.syncer.opening import StoredRun, open_run
from dd_lightning.transport.addresses import whole_run
from dd_lightning.version import __version__

EARLIER = (
    "this event log is of an earlier version, dd-lightning {0}, whose arithmetic this one does "
    "not repeat bit for bit; replay it with the commit of {0} that wrote it."
)


def main(argv: list[str] | None = None) -> int:
    """Replay and print; raises ValueError where the tape cannot be replayed."""
    arguments = _parser().parse_args(argv)  # before torch is imported
    from dd_lightning.lab.simulate.replay_script import CannotReplay
    from dd_lightning.lab.simulate.what_if import MERGE, OUTER, QUORUM, read_outer, read_set

    tape = arguments.tape
    if tape.is_dir():
        tape = open_run(tape).tape
    if not tape.is_file():
        raise SettingError(
            f"the event log is {str(arguments.tape)!r}; allowed: a tape.jsonl, or a run folder."
        )
    if further_logs(whole_run(tape.parent)):
        raise SettingError(
            f"{tape} covers one part of the model, since each syncer wrote its own; "
            "allowed: the event log of a whole run."
        )
    sets = [read_set(text) for text in arguments.set]
    sets += [(MERGE, arguments.merge)] if arguments.merge else []
    sets += [(OUTER, read_outer(arguments.outer))] if arguments.outer else []
    sets += [(QUORUM, arguments.quorum)] if arguments.quorum is not None else []
    release = _earlier_release(tape)
    try:
        found = _replay(tape, sets)
    except CannotReplay as error:
        if release is None:
            raise
        raise SettingError(f"{EARLIER.format(release)} Here: {error}.") from error
    if release is not None and not found["equal"]:
        raise SettingError(EARLIER.format(release))
    print(json.dumps(found) if arguments.json else _in_words(found))
    return 0 if found["equal"] else 1


def _earlier_release(tape: Path) -> str | None:
    """A release other than this one that wrote the tape, or a part of it."""
    for event in read_tape(tape):
        packages = event.get("versions")  # in some rows, those of the fragments
        release = packages.get("dd-lightning") if isinstance(packages, dict) else None
        if event["event"] == "join":  # a learner's may have been older than the syncer's
            release = event.get("release") or None
        if release not in (None, __version__, "source"):
            return release
    return None


def _replay(tape: Path, sets: list[tuple[str, Any]]) -> dict[str, Any]:
    import torch

    from dd_lightning.experiment.settings.tree import check_settings
    from dd_lightning.lab.simulate.replay import Replay
    from dd_lightning.lab.simulate.replay_script import Script
    from dd_lightning.lab.simulate.what_if import run_what_if, what_if_settings

    for name in ("lightning.pytorch.utilities.rank_zero", "lightning.fabric.utilities.seed"):
        logging.getLogger(name).setLevel(logging.ERROR)
    script = Script(read_tape(tape, needs_all=True))
    settings = check_settings(_with_folders(script.config, open_run(tape.parent)))
    other = what_if_settings(settings, sets) if sets else None
    # sums depend on the number of threads: as many as the learners had
    torch.set_num_threads(settings.launcher.threads_per_process)
    with tempfile.TemporaryDirectory(prefix="dd-replay-") as name, warnings.catch_warnings():
        warnings.simplefilter("ignore")  # those of the run, once more
        folder = Path(name)
        outcome = Replay(script, settings, folder / "original").play()
        equal = outcome.first_difference is None
        found: dict[str, Any] = {
            "equal": equal,
            "merges": outcome.merges,
            "first_difference": outcome.first_difference,
        }
        if other is not None and equal:  # of a run that is not as on the tape nothing follows
            found["what_if"] = run_what_if(script, settings, other, outcome, folder, dict(sets))
    return found


def _with_folders(config: dict[str, Any], run: StoredRun) -> dict[str, Any]:
    """The tape's configuration, which names no folders or secrets; the run's own if that fits."""
    from dd_lightning.syncer.mirror_seal import RECOVERY_KEY, code_in
    from dd_lightning.syncer.status import without_paths

    known, file = run.settings, run.folder / CONFIG  # a pair
    is_mirrored = (run.folder / RECOVERY_KEY).exists()  # so others may have written the tape
    if is_mirrored and (names := code_in(config) - code_in(known)):
        raise SettingError(f"the event log names code that {file} does not: {sorted(names)}.")
    return known if known and is_record_of(config, without_paths(known)) else config


def _in_words(found: Mapping[str, Any]) -> str:
    merges = found["merges"]
    if not found["equal"]:
        where = found["first_difference"]
        learner = "" if where["learner"] is None else f", learner {where['learner']}"
        return (
            f"differs at epoch {where['epoch']}, round {where['round']}, fragment "
            f"{where['fragment']}{learner}: {where['what']} ({merges} merges were equal)\n"
            "Another version of torch, or another kind of processor, also rounds differently."
        )
    text = f"equal: {merges} merges, and the parameters at the end"
    if "what_if" not in found:
        return text
    asked = found["what_if"]
    settings = ", ".join(f"{key}={value}" for key, value in asked["set"].items())
    rows = [f"{'':24}{'original':>12}{'what if':>12}"]
    for name, pair in asked["means"].items():
        numbers = (pair["original"], pair["what_if"])
        shown = "".join(f"{'-' if n is None else format(n, '.4f'):>12}" for n in numbers)
        rows.append(f"{name:24}{shown}")
    rounds = f"{asked['rounds_changed']} of {merges} rounds have other contributors"
    left = f", {asked['left_out']} could not be made" if asked["left_out"] else ""
    return "\n".join([text, f"what if {settings}:", *rows, rounds + left])


def _parser() -> argparse.ArgumentParser:
    parser = OneLineParser(
        prog="dd-lightning replay",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        epilog="A changed replay keeps the timing of all uploads and downloads. A quorum of N\n"
        "takes the first N uploads, and those within the round's original grace window.\n"
        "Recovery merges and the last rounds stay as they were.\n\n"
        "A run cannot be replayed if a learner had several ranks or diverged, or if the run was\n"
        "resumed from a distributed checkpoint.",
    )
    parser.add_argument(
        "tape",
        metavar="EVENT_LOG",
        type=Path,
        help="Give a tape.jsonl, or the run folder that holds it.",
    )
    parser.add_argument(
        "--json", action="store_true", help="Print one JSON object, with every round."
    )
    parser.add_argument(
        "--merge", metavar="RULE", help=f"Try another merge rule: {', '.join(MERGE_RULES)}."
    )
    parser.add_argument(
        "--outer",
        metavar="SPEC",
        help="Try another outer optimizer, as in lr=1.0,momentum=0 or torch.optim.Adam,lr=0.01.",
    )
    parser.add_argument(
        "--quorum", metavar="N", type=int, help="Try a quorum of N contributions for each round."
    )
    parser.add_argument(
        "--set",
        metavar="KEY=VALUE",
        action="append",
        default=[],
        help="Try another value of a setting, such as algorithm.merge, algorithm.outer.lr or "
        "algorithm.quorum.",
    )
    os.environ.setdefault("OMP_NUM_THREADS", "1")
    return parser
