"""The best evaluated checkpoint outlives the pruning."""

import contextlib
import json
import math
import subprocess
import sys
from pathlib import Path

import pytest

from dd_lightning.cli import main
from dd_lightning.errors import SettingError
from dd_lightning.records.tape import EVALUATIONS, TapeWriter, read_evaluations
from dd_lightning.syncer.best import best_file, kept_if_best

pytestmark = pytest.mark.unit


def record(run, name, loss):
    with contextlib.closing(TapeWriter(run / EVALUATIONS)) as writer:
        writer.write(
            "evaluation", 0.0, file=name, loss=loss, metrics={}, initial=False, final=False
        )


def refuse_link(*_):
    raise PermissionError


@pytest.mark.parametrize("has_links", [True, False])
def test_the_best_stays_although_it_is_pruned_while_it_is_evaluated(
    tmp_path, monkeypatch, has_links
):
    if not has_links:
        monkeypatch.setattr("os.link", refuse_link)
    (tmp_path / "syncer").mkdir()
    for merges, loss in enumerate([3.0, math.nan, 1.0, 2.0]):
        file = tmp_path / f"syncer/step-1-{merges}.ckpt"
        file.write_text(str(loss))
        with kept_if_best(tmp_path, file):
            file.unlink()
            record(tmp_path, file.name, loss)
    (kept,) = tmp_path.rglob("*.ckpt")
    assert kept.read_text() == "1.0"
    assert best_file(tmp_path) == (kept, [])


def test_an_earlier_run_gives_the_best_that_is_left_and_says_so(tmp_path):
    (tmp_path / "syncer").mkdir()
    record(tmp_path, "step-1-1.ckpt", 1.0)
    with pytest.raises(SettingError, match="no evaluated checkpoint"):
        best_file(tmp_path)
    record(tmp_path, "step-1-2.ckpt", 2.0)
    (tmp_path / "syncer/step-1-2.ckpt").touch()
    file, (warning,) = best_file(tmp_path)
    assert file.name == "step-1-2.ckpt" and "in no checkpoint" in warning


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("syncers", [1, 2])
def test_export_takes_the_best_checkpoint_of_a_launched_task(tmp_path, capsys, syncers):
    run = tmp_path / "run"
    launch = [Path(sys.executable).with_name("dd-lightning"), "launch", "experiment=smoke"]
    settings = ["logger=csv", f"syncers={syncers}", f"hydra.run.dir={run}"]
    subprocess.run(launch + settings, check=True, timeout=500)
    for file in list(run.glob("**/syncer/*.ckpt")):  # as if the run had gone on for long
        file.unlink()
    assert not main(["export", str(run), "--best", "--json"])
    written = json.loads(capsys.readouterr().out)
    best = min(read_evaluations(run), key=lambda row: row["loss"])
    assert written["checkpoint"].count(best["file"]) == 1
    assert Path(written["out"]).parent == run and not written["warnings"]
