"""The manual's list of patches is complete, and a plain Trainer notices none."""

import re
import subprocess
import sys
from pathlib import Path

import lightning.pytorch as pl
import pytest

import dd_lightning
from dd_lightning.learner.strategy import DecoupledDiLoCoStrategy
from tests.trainers import QUIET, Regression, loader

pytestmark = pytest.mark.unit
PACKAGE = Path(dd_lightning.__file__).parent
REPLACES = re.compile(
    r'setattr\(owner|\.__class__ =|\["\w+"\] = (gate|randperm|functools)|locals_of_caller\(|'
    r"^ +(?!self\.)\w+\.\w+ = (functools\.partial|lambda)|sys\.excepthook =|register_optimizer_",
    re.MULTILINE,
)


def test_each_file_that_replaces_something_is_listed():
    table = (PACKAGE.parent / "docs/architecture.md").read_text().partition("## What is patched")[2]
    listed = {PACKAGE / file for file in re.findall(r"`([\w/]+\.py)` \|$", table, re.MULTILINE)}
    found = {one for one in PACKAGE.glob("learner/**/*.py") if REPLACES.search(one.read_text())}
    assert found and found <= listed and all(map(Path.exists, listed))


@pytest.mark.filterwarnings("ignore:You defined a `validation_step`|.* exists and is not empty")
def test_plain_trainers_in_a_learners_process_share_their_files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("DD_SYNCER", "tcp://127.0.0.1:1")
    DecoupledDiLoCoStrategy()
    for epochs, last in ((1, None), (2, "last")):
        monkeypatch.setenv("DD_LEARNER", str(epochs))
        saver = pl.callbacks.ModelCheckpoint("out", save_last=True)
        settings = {"max_epochs": epochs, "enable_checkpointing": True, "callbacks": [saver]}
        (trainer := pl.Trainer(**QUIET | settings)).fit(
            Regression(), loader(rows=8), ckpt_path=last
        )
    assert (trainer.log_dir, trainer.ckpt_path) == (str(tmp_path), str(tmp_path / "out/last.ckpt"))
    assert not list(tmp_path.rglob("*learner*"))


@pytest.mark.slow
def test_the_end_of_a_script_hears_of_its_error_without_an_excepthook():
    script = (
        "from dd_lightning.learner.process.stopping import at_end_of_script\n"
        "at_end_of_script(lambda error: print(repr(error)))\n"
        "raise KeyError(1)"
    )
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, timeout=120)
    assert (done.returncode, done.stdout) == (1, b"KeyError(1)\n")
