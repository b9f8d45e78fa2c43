"""A simulated run keeps its best evaluated checkpoint, as a real one does."""

import pytest

from dd_lightning.cli import main
from dd_lightning.records.tape import read_evaluations

pytestmark = [pytest.mark.integration, pytest.mark.virtual]


def test_the_best_checkpoint_outlives_the_pruning(simulate, capsys):
    run, _ = simulate()
    for file in list(run.glob("syncer/*.ckpt")):
        file.unlink()
    saved = [row for row in read_evaluations(run) if row["file"].endswith(".ckpt")]
    assert not main(["export", str(run), "--best", "--json"])
    assert min(saved, key=lambda row: row["loss"])["file"] in capsys.readouterr().out
