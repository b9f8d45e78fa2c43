"""Positions that 0.2.0 has stored go on in its order, with its files and its held-out part.

Run as a program under that release, this file records what it is compared with.
"""

from __future__ import annotations

import json
import tempfile
from pathlib import Path

import numpy as np
import pytest

from dd_lightning.tasks import streaming
from tests.support.streamed_data import (
    FIRST_NUMBER,
    attached,
    document,
    numbers_in,
    put,
    swatch,
    tar_of,
    train,
    write_rows,
    write_texts,
)

pytestmark = pytest.mark.unit
RECORD = Path(__file__).with_suffix(".json")
KINDS = ["texts", "tokens", "tars", "table"]


def make(kind, folder, **settings):
    """Formats whose sizes depend on no library's version."""
    root, module = folder / kind, streaming.CaptionStreamDataModule
    if kind in ("texts", "tokens"):
        module, settings = streaming.TextStreamDataModule, settings | {"sequence_length": 6}
    for file in range(3):
        numbers = range(30 * file, 30 * file + 30)
        if kind == "texts":
            write_texts(root / f"{file}.{'jsonl' if file else 'txt'}", map(document, numbers))
            write_rows(root / "a.json", ({"text": str(n)} for n in range(100, 160)))
        elif kind == "tokens":
            put(root / f"{file}.bin", (np.array(numbers, "<u2") + FIRST_NUMBER).tobytes())
        elif kind == "tars":
            samples = ((n, {"bmp": swatch(n), "txt": b"%d" % n}) for n in numbers)
            put(root / f"{file}.tar", tar_of(samples))
        else:
            rows = [(put(root / f"{n // 2}.bmp", swatch(n)).name, str(n)) for n in numbers]
            if file:
                put(root / f"{file}.csv", "\n".join(map(",".join, [("Image", "Text"), *rows])))
            else:
                write_rows(root / "metadata.jsonl", ({"file_name": a, "text": b} for a, b in rows))
    share = {"data_slot": 1, "num_data_slots": 2, "batch_size": 4, "shuffle_buffer": 7}
    return attached(module(root, **share, **settings), folder / "run")


def rest(data):
    return {"next": numbers_in(train(data, 20)), "held_out": numbers_in(data.val_dataloader())}


@pytest.mark.parametrize("kind", KINDS)
def test_a_position_of_the_release_goes_on_in_its_order(tmp_path, kind):
    state, expected = json.loads(RECORD.read_text())[kind]
    state["ranks"] = [{0: state["ranks"][0]["0"]}]
    for _ in range(2):  # also from the checkpoint that is written next
        data = make(kind, tmp_path)
        data.prepare_data()
        data.load_state_dict(state)
        state = data.state_dict()
        assert rest(data) == expected
    without_checkpoint = make(kind, tmp_path, order="sequential")
    without_checkpoint.skip_to(5)
    assert rest(without_checkpoint) == expected


def test_a_position_in_other_files_leaves_the_order_mixed(tmp_path):
    data = make("texts", tmp_path)
    data.load_state_dict(json.loads(RECORD.read_text())["tokens"][0])
    assert data.state_dict()["batches"] == 0 and data.order == "mixed"


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as name:
        found = {}
        for kind in KINDS:
            train(data := make(kind, Path(name)), 5)
            found[kind] = data.state_dict(), rest(data)
    RECORD.write_text(json.dumps(found) + "\n")
