"""What a paper needs of a run: its test score, its size, its text loss, and its code's commit."""

import json
import subprocess
import warnings

import pytest
import torch

from dd_lightning.cli import main
from dd_lightning.experiment.training.task import build_data
from dd_lightning.experiment.training.trained import load_trained
from dd_lightning.lab.api import compose, launch, load_results
from dd_lightning.lab.report.code_versions import with_commit
from dd_lightning.syncer.opening import open_run
from tests.experiment.training.test_task_habits import without_figures  # noqa: F401
from tests.support.constant_task import simulate
from tests.support.streamed_data import document, pair, put, tar_of, write_texts

pytestmark = [pytest.mark.integration, pytest.mark.virtual]
QUICK = "mode=simulate learners=2 evaluate.points=0"
QUICK += " task.data.batch_size=4 task.data.validation_samples=8"


@pytest.fixture(autouse=True)
def in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def test_evaluate_runs_the_test_step_on_the_trained_model(tmp_path, capsys):
    run = simulate(tmp_path, "task.data.path=1", "trainer.max_steps=30")
    value = load_results(run)[0]["metrics.value"].item()
    capsys.readouterr()
    assert main(["evaluate", str(run), "--test", "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["test"] == {
        "test_loss": pytest.approx((5 - value) ** 2)
    }


@pytest.mark.parametrize("algorithm", ["auto", "data_parallel"])
def test_a_budget_for_each_parameter_gives_the_length_and_the_measures(tmp_path, algorithm):
    write_texts(tmp_path / "train.jsonl", map(document, range(300)))
    words = "task=causal_lm task.data.train=train.jsonl task.data.sequence_length=16"
    run = launch(
        compose(*f"{QUICK} {words} algorithm={algorithm} tokens_per_parameter=0.02".split()), "run"
    )
    parameters = sum(weight.numel() for weight in load_trained(run).module.parameters())
    (row,) = load_results(run)[0].itertuples()
    assert row.parameters == parameters and row.flops == 6 * parameters * row.tokens
    settings = open_run(run).settings
    assert settings["budget"]["tokens"] == pytest.approx(0.02 * parameters, abs=1)
    assert settings["trainer"]["max_steps"] == -(-0.02 * parameters // (2 * 4 * 16))
    assert row.tokens_merged >= 0.9 * settings["budget"]["tokens"]


def test_a_vlm_has_the_text_loss_that_transformers_gives(tmp_path, capsys):
    put(tmp_path / "pairs.tar", tar_of(map(pair, range(80))))
    write_texts(tmp_path / "text.jsonl", map(document, range(40)))
    words = "task=vlm task.data.train=pairs.tar trainer.max_steps=2 task.data.text_length=16"
    run = launch(compose(*f"{QUICK} {words} task.data.text_validation=text.jsonl".split()), "run")
    trained = load_trained(run)
    data = build_data(trained.values)
    data.offered = lambda name: getattr(trained.module, name, None)
    data.from_module = data.offered
    ids = torch.cat([batch["text_ids"] for batch in data.val_dataloader()[-1]])
    expected = trained.module.model(input_ids=ids, labels=ids).loss.item()
    assert load_results(run)[0]["metrics.validation_loss_text"].item() == pytest.approx(
        expected, rel=1e-4
    )
    assert f"loss on text {expected:.3f}" in capsys.readouterr().out


def test_a_run_has_its_commit_and_a_repeat_warns_of_another(tmp_path):
    def git(*words):
        identity = ["-c", "user.name=A", "-c", "user.email=a@example.org"]
        return subprocess.check_output(["git", *identity, *words], text=True).strip()

    git("init", "--quiet")
    put(tmp_path / "model.py", "")
    git("add", "model.py")
    git("commit", "--quiet", "--message", "First")
    values = open_run(simulate(tmp_path, "trainer.max_steps=2")).settings
    assert values["launcher"]["commit"] == git("rev-parse", "HEAD")
    with warnings.catch_warnings(action="error"):
        with_commit(values)
    put(tmp_path / "model.py", "edited")
    with pytest.warns(UserWarning, match="but this is .*-dirty"):
        with_commit(values)
