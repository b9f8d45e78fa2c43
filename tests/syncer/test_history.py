"""The history of a live run, as `status` and `export` show it; large checkpoints in S3."""

from __future__ import annotations

import asyncio
import json
import re

import pytest
import torch

from dd_lightning.cli import main
from dd_lightning.syncer.folder import Started
from dd_lightning.syncer.mirror import Mirror
from dd_lightning.syncer.mirror_store import PART_BYTES
from tests.saved_states import checkpoint_of
from tests.support.servers import s3_server
from tests.support.unattended import SETTINGS, Unattended
from tests.syncer_process import until

pytestmark = [pytest.mark.integration, pytest.mark.patient, pytest.mark.timeout(600)]


@pytest.mark.slow
def test_status_lists_snapshots_and_export_takes_one(tmp_path, capsys):
    with Unattended(tmp_path) as run:
        run.start_syncers(*SETTINGS, "keep_every_tokens=5e2", "checkpoint_keep=1")
        run.start_learners()
        run.until_all_are_merged(epoch=1)

        def snapshots():
            return [one for one in run.status()["checkpoints"] if one["is_snapshot"]]

        until(lambda: len(snapshots()) >= 3)
        main(["status", run.address])
        run.stop()
    first = snapshots()[-1]
    assert first["tokens"] >= 500 and first["step"] > 0
    row = rf"{first['file']} +{first['step']} +{first['tokens']:,} +{first['loss']:.4f} +snapshot"
    assert re.search(row, capsys.readouterr().out)
    export = ["export", str(run.run_dir), "--format", "state_dict", "--json"]
    assert main([*export, "--step", str(first["step"])]) == 0
    newest = next(one for one in run.status()["checkpoints"] if one["step"] == first["step"])
    assert json.loads(capsys.readouterr().out)["checkpoint"].endswith(newest["file"])


@pytest.mark.slow
def test_parts_travel_side_by_side_and_each_is_retried_alone(tmp_path):
    for name in ("run", "empty"):
        (tmp_path / name / "syncer").mkdir(parents=True)
    (tmp_path / "run" / "tape.jsonl").write_text("{}\n")
    checkpoint = tmp_path / "run" / "syncer" / "step-1-1.ckpt"
    torch.save(checkpoint_of({"w": torch.rand(PART_BYTES // 2)}), checkpoint)
    whole, sent, all_begun = checkpoint.read_bytes(), [], asyncio.Event()

    async def before_part(params, **_):
        checkpoint.unlink(missing_ok=True)  # thinned meanwhile
        sent.append(number := params["PartNumber"])
        if len(set(sent)) == 3:
            all_begun.set()
        await asyncio.wait_for(all_begun.wait(), 10)
        if number == 2 and sent.count(2) <= 6:  # more often than s3fs bears by default
            raise TimeoutError

    with s3_server(tmp_path):
        mirror = Mirror("s3://runs/a")
        events = mirror._store._for_parts.s3.meta.events
        events.register("before-parameter-build.s3.UploadPart", before_part)
        mirror.copy(tmp_path / "run", Started("r", 0.0), keep=2)
        mirror.fetch(mirror.contents(), tmp_path / "empty")
    assert sorted(sent) == [1, *[2] * 7, 3] and mirror.progress() >= len(whole)
    assert (tmp_path / "empty" / "syncer" / checkpoint.name).read_bytes() == whole
