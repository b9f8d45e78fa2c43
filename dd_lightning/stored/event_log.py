"""Migrates the rows of the event log, a syncer's last status, and a summary of several logs.

A log that was resumed under several releases has rows of each, and only its first row has a number.
So the fields of a row say what is to be done.
"""

from __future__ import annotations

import copy
import functools
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any

SCHEMA = 8
FIRST_COMPRESSED = 5  # a compressed log's header says at least this, so that 0.4.0 refuses it
Row = dict[str, Any]
ReadRows = Callable[[Path], Iterable[Row]]
Counts = defaultdict[str, Counter[int]]  # tokens by learner and fragment


def migrate_row(row: Row, tape: Path, read_rows: ReadRows) -> Row:
    """Return a row with the fields that today's has.

    Args:
        read_rows: yields the sound rows of a log as they are stored.
    """
    kind = row["event"]
    if kind == "learner_stats" and "progress" not in row:  # before 4, and without a syncer
        return row | {"progress": row.get("position") or row["step"]}
    if kind == "syncer_start" and "ledgers" not in row:  # before 5
        ledgers = _ledgers_of(tape, tape.stat().st_size, read_rows)
        return row | {"ledgers": ledgers.get((row["epoch"], row["t_s"]), {})}
    if kind == "rollback" and "file" not in row:  # before 7
        return row | {"file": "", "tokens_merged": None}
    return row


def donates_rates(header: Row) -> bool:
    """Tell whether this log's joiners got a peer's learning rates that follow a metric."""
    return bool(header.get("schema", 0) >= 8)


@functools.lru_cache(maxsize=1)
def _ledgers_of(tape: Path, _size: int, read_rows: ReadRows) -> dict[tuple[int, float], Row]:
    return ledgers_at_starts(read_rows(tape))


def ledgers_at_starts(rows: Iterable[Row]) -> dict[tuple[int, float], Row]:
    """Return the ledgers that each start of the syncer went on from, by its number and time.

    A restart undoes the merges since its checkpoint. One from a distributed checkpoint also undoes
    the losses since then.
    """
    found = {}
    fragments = 0
    accepted: defaultdict[tuple[int, int], Counter[str]] = defaultdict(Counter)
    merges: list[tuple[int, int, Counter[str]]] = []  # fragment, its number, tokens by learner
    lost: Counts = defaultdict(Counter)
    lost_at_cut: dict[str, Counts] = {}
    for row in rows:
        match row["event"]:
            case "layout":
                fragments = len(row["elements"])
            case "contribution" if row["verdict"] == "accepted":
                accepted[row["epoch"], row["round"]][row["learner"]] += row["tokens"]
            case "merge":
                tokens = accepted.pop((row["epoch"], row["round"]), Counter())
                merges.append((row["fragment"], row["version"][1], tokens))
            case "lost":
                lost[row["learner"]][row["fragment"]] += row["tokens"]
            case "cut" if row["state"] == "recorded":
                lost_at_cut[row["cut"]] = copy.deepcopy(lost)
            case "syncer_start":
                kept = {index: number for index, (_, number) in enumerate(row["versions"])}
                merges = [merge for merge in merges if merge[1] <= kept.get(merge[0], -1)]
                lost = copy.deepcopy(lost_at_cut.get(row.get("restored_from", ""), lost))
                found[row["epoch"], row["t_s"]] = _ledgers(merges, lost, fragments)
    return found


def _ledgers(merges: Iterable[tuple[int, int, Counter[str]]], lost: Counts, fragments: int) -> Row:
    merged: Counts = defaultdict(Counter)
    for fragment, _, tokens in merges:
        for learner, count in tokens.items():
            merged[learner][fragment] += count
    return {
        learner: [
            {"merged": merged[learner][index], "lost": lost[learner][index]}
            for index in range(fragments)
        ]
        for learner in sorted({*merged, *lost})
    }


def migrate_status(status: Mapping[str, Any]) -> Row:
    """Return the contents of `status.json` with the fields that a stopped run is described by."""
    return {"progress": status.get("run_clock", 0), **status}  # absent before 0.3.0


# --- Several syncers before 0.9.0, each of which had a log of its own -----------------------------


def further_logs(run: Path) -> list[Path]:
    """Return the folders with further logs of this run; today there are none."""
    return sorted(tape.parent for tape in run.glob("shard-*-of-*/tape.jsonl"))


def migrate_summary(first: Row, run: Path, summary_of: Callable[[Path], Row]) -> Row:
    """Add the traffic and the rounds in the further logs to the summary of the first one.

    Every syncer saw all steps and tokens, so those stay as the first has counted them.
    """
    whole = copy.deepcopy(first)
    for other in map(summary_of, further_logs(run)):
        whole["rounds"] += other["rounds"]
        if not _is_resumed_as_one(run):
            whole["parameters_sha256"] = None  # each knew only that of its part
        for way, count in other["bytes"].items():
            whole["bytes"][way] += count
            for name in whole["per_learner"].keys() & other["per_learner"].keys():
                sent = other["per_learner"][name]["wire_bytes"][way]
                whole["per_learner"][name]["wire_bytes"][way] += sent
    return whole


def further_elements(run: Path, elements_of: Callable[[Path], list[int]]) -> list[int]:
    """Return the elements of the fragments that the first log does not know of."""
    others = () if _is_resumed_as_one(run) else further_logs(run)
    return [count for other in others for count in elements_of(other)]


def _is_resumed_as_one(run: Path) -> bool:
    return (run / "syncer" / "parts").is_dir()
