"""nanoGPT's recipe: its size, how learners share its text, and that its experiment runs."""

from __future__ import annotations

import json
import os

import pytest
from hydra import compose, initialize_config_module
from omegaconf import OmegaConf

from dd_lightning.experiment.settings.tree import check_settings
from dd_lightning.experiment.training.task import build_module
from dd_lightning.tasks.text.nanogpt import MAX_TEXT_BYTES, CharacterData
from tests.simulated_runs import Silent, prepare

pytestmark = [pytest.mark.integration, pytest.mark.virtual]


@pytest.fixture
def text(tmp_path):
    """Sixty different characters, so that each one's number is its place."""
    (tmp_path / "input.txt").write_text("".join(map(chr, range(60, 120))))
    return str(tmp_path / "input.txt")


def test_learners_share_the_batch_and_never_see_the_last_tenth(text):
    slots = [CharacterData(text, 4, 5, data_slot=slot, num_data_slots=2) for slot in (0, 1)]
    batches = [batch for data in slots for batch in data.train_dataloader()]
    assert batches[0]["labels"].shape == (2, 5)
    assert all((batch["labels"] == batch["input_ids"] + 1).all() for batch in batches)
    assert sorted(int(row[-1]) for batch in batches for row in batch["labels"]) == [*range(5, 54)]
    (held_out,) = slots[0].val_dataloader()
    assert held_out["input_ids"].tolist() == [[*range(54, 59)]]


@pytest.mark.parametrize(
    ("given", "message"),
    [
        ({"path": ""}, "tinyshakespeare"),
        ({"num_data_slots": 5}, "a multiple of the 5 learners"),
        ({"vocabulary": 59}, "of 60 kinds"),
        ({"sequence_length": 6}, "more than 60"),
    ],
)
def test_what_does_not_fit_is_refused(text, given, message):
    with pytest.raises(ValueError, match=message):
        CharacterData(**{"path": text, "sequence_length": 5} | given)


def test_a_text_of_the_recipes_length_is_read_whole(tmp_path):
    (tmp_path / "input.txt").write_text("a" * 1_115_394)
    data = CharacterData(str(tmp_path / "input.txt"))
    assert len(data.train_dataloader().dataset) == 1_003_854 - 64


def test_a_text_past_the_limit_is_refused(text):
    os.truncate(text, MAX_TEXT_BYTES + 1)
    with pytest.raises(ValueError, match="too large; allowed: 32 MiB of text"):
        CharacterData(text)


def test_the_experiment_has_the_recipes_size_and_takes_its_steps(text, tmp_path):
    def settings_of(*more):
        given = ["experiment=nanogpt", "arm=decoupled", f"task.data.path='{text}'", *more]
        with initialize_config_module("dd_lightning.conf", version_base="1.3"):
            return check_settings(OmegaConf.to_container(compose("config", given), resolve=True))

    module = build_module(settings_of().values)
    assert sum(one.numel() for one in module.parameters()) == 804_096
    small = ["task.data.sequence_length=5", "task.module.gpt.width=8", "trainer.max_steps=2"]
    small += ["trainer.log_every_n_steps=1"]  # the text has only four batches
    prepare(settings_of(*small), tmp_path / "run", Silent()).execute()
    summary = json.loads((tmp_path / "run" / "summary.json").read_text())
    assert summary["status"] == "finished"
    assert sum(one["tokens"] for one in summary["per_learner"].values()) == 2 * 12 * 5
