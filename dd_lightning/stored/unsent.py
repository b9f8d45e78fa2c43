"""Migrates `unsent.pt`, the last work of a learner that found no syncer."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from typing import Any

from dd_lightning.stored.learner_state import migrate_ledger
from dd_lightning.stored.settings import migrate_settings
from dd_lightning.stored.several_syncers import interleaved

FORMAT = 4
# The fields that messages had up to format 3, and which today's refuse.
FORMER_FIELDS = {
    "join": ("first_run", "first_has_merged", "frozen"),
    "welcome": ("resumed_from", "reached", "has_merged", "keeps_owed", "as_first"),
}


def migrate_unsent(saved: Mapping[str, Any]) -> dict[str, Any]:
    """Return the file's contents in today's format. Raises ValueError if there is no way."""
    if saved["format"] > FORMAT:
        raise ValueError(f"it has format {saved['format']}, and this version reads {FORMAT}")
    parts = saved["parts"]
    # Format 1 did not say which tokens the weights contain. Those fields may still be absent.
    if saved["format"] < 3:
        parts = [_as_one(parts)]
    if saved["format"] < 4:
        parts = [
            {**part, **_todays_messages(part), "ledger": migrate_ledger(part["ledger"])}
            for part in parts
        ]
    return {**saved, "format": FORMAT, "parts": parts}


def _todays_messages(part: Mapping[str, Any]) -> dict[str, str]:
    """Return the join and the welcome of a record before format 4, each as JSON."""
    messages = {}
    for kind, former in FORMER_FIELDS.items():
        fields = {key: value for key, value in json.loads(part[kind]).items() if key not in former}
        algorithm = fields.get("config", {}).get("algorithm", {})
        # A syncer of 0.9.0 told older learners version 2, and hid the true one here.
        if "auto_version" in algorithm.get("outer", {}):
            algorithm["auto_version"] = algorithm["outer"].pop("auto_version")
        if algorithm:
            fields["config"] = migrate_settings(fields["config"])
        messages[kind] = json.dumps(fields)
    return messages


def _as_one(parts: Sequence[Mapping[str, Any]]) -> Mapping[str, Any]:
    """Return one record for those of a file before format 3, which had one for each syncer."""
    first = parts[0]
    welcomes = [json.loads(part["welcome"]) for part in parts]
    count = int((welcomes[0]["config"]["shard"] or "0/1").partition("/")[2])
    if count == 1:
        return first
    if len(parts) < count:
        raise ValueError(f"it is from before 0.9.0, and for only {len(parts)} of {count} syncers")
    epoch = max(welcome["epoch"] for welcome in welcomes)
    welcome = welcomes[0] | {"epoch": epoch} | _tables(welcomes, "fragments", "merged_upto")
    rows = _tables([part["ledger"] for part in parts], "fragments")["fragments"]
    for fragment, row in enumerate(rows):
        row["snapshot"] = row["snapshot"] and row["snapshot"] | {"fragment": fragment}
    held = _tables([part["held"] for part in parts], "versions", "pending", "contents")
    return {
        **first,
        **_tables(parts, "merged", "values"),
        "welcome": json.dumps(welcome),
        "ledger": first["ledger"] | {"epoch": epoch, "fragments": rows},
        "held": first["held"] | held,
        "buffers": sorted({name for part in parts for name in part["buffers"]}),
    }


def _tables(records: Sequence[Mapping[str, Any]], *names: str) -> dict[str, list[Any]]:
    """Return each named table by fragment, given each syncer's record."""
    return {name: interleaved([record.get(name, ()) for record in records]) for name in names}
