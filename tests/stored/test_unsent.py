"""The saved work of a learner that had several syncers before 0.9.0 becomes one record."""

import io
import json
import tarfile
from pathlib import Path

import pytest
import torch

from dd_lightning.stored.unsent import migrate_unsent

pytestmark = pytest.mark.unit
ARCHIVE = Path(__file__).parents[1] / "compatibility/releases/d407673.unsent.tar.xz"


@pytest.fixture
def saved():
    """What a learner of 0.8.0 saved, whose one syncer had two fragments."""
    with tarfile.open(ARCHIVE) as archive:
        return torch.load(io.BytesIO(archive.extractfile("unsent.pt").read()), weights_only=True)


def of_syncer(part, index):
    """The record that it would have kept for one of two syncers, each with one fragment."""

    def own(record, *names):
        return record | {name: record[name][index::2] for name in names}

    welcome = own(json.loads(part["welcome"]), "fragments", "merged_upto")
    welcome["config"]["shard"] = f"{index}/2"
    (row,) = part["ledger"]["fragments"][index::2]
    row = row | {"snapshot": row["snapshot"] and row["snapshot"] | {"fragment": 0}}
    return own(part, "merged", "values") | {
        "welcome": json.dumps(welcome),
        "ledger": part["ledger"] | {"fragments": [row]},
        "held": own(part["held"], "versions", "pending", "contents"),
        "buffers": [name for name in part["buffers"] if name in part["values"][index]],
    }


def plain(value):
    if isinstance(value, dict):
        return {key: plain(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [*map(plain, value)]
    return value.tolist() if isinstance(value, torch.Tensor) else value


def test_the_records_of_two_syncers_become_that_of_one(saved):
    (part,) = saved["parts"]
    (wanted,) = migrate_unsent(saved)["parts"]
    (found,) = migrate_unsent(saved | {"parts": [of_syncer(part, 0), of_syncer(part, 1)]})["parts"]
    for record in (wanted, found):
        record["welcome"] = json.loads(record["welcome"])
        del record["welcome"]["config"]["shard"]
    assert len(found["values"]) == 2 and plain(found) == plain(wanted)


def test_a_record_for_only_one_of_them_is_refused(saved):
    with pytest.raises(ValueError, match="for only 1 of 2 syncers"):
        migrate_unsent(saved | {"parts": [of_syncer(saved["parts"][0], 0)]})
