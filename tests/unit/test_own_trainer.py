"""An installed package's callback reaches a user's Trainer, and none of the product's own."""

from __future__ import annotations

import lightning.pytorch as pl
import pytest

from dd_lightning.experiment.training.validation import validation_trainer
from dd_lightning.syncer.run import make_trainer

pytestmark = pytest.mark.unit
PLUGIN = "import lightning.pytorch as pl\n\nclass Plugin(pl.Callback): ...\n"
ENTRY = "[lightning.pytorch.callbacks_factory]\nplugin = installed_plugin:Plugin\n"


def test_the_products_trainers_have_only_their_own_callbacks(tmp_path, monkeypatch):
    (tmp_path / "installed_plugin.py").write_text(PLUGIN)
    (info := tmp_path / "installed_plugin-1.dist-info").mkdir()
    (info / "METADATA").write_text("Name: installed_plugin\nVersion: 1\n")
    (info / "entry_points.txt").write_text(ENTRY)
    monkeypatch.syspath_prepend(tmp_path)
    plain = pl.Trainer(accelerator="cpu", logger=False)
    assert "Plugin" in [type(callback).__name__ for callback in plain.callbacks]
    ours = pl.Callback()
    assert make_trainer(tmp_path, [ours]).callbacks == [ours]
    values = {"trainer": {"accelerator": "cpu", "precision": "32-true"}}
    assert validation_trainer(values).callbacks == []
