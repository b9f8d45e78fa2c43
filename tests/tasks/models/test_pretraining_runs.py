"""Each pretraining task, as `conf/task` has it and made small, from files to a trained model: two
learners and a syncer in virtual time. Nothing is downloaded."""

from __future__ import annotations

import json
import math

import pytest
import torch
from hydra import compose, initialize_config_module
from omegaconf import OmegaConf
from PIL import Image

from dd_lightning.cli import main
from dd_lightning.experiment.settings.tree import check_settings
from dd_lightning.experiment.training.trained import load_trained
from dd_lightning.lab.commands.estimate_model import trained_tensors
from dd_lightning.lab.report.page import report_run
from dd_lightning.records.tape import read_evaluations, read_events
from tests.simulated_runs import QUICK, Silent, prepare
from tests.small_models import COLOURS, small
from tests.support.streamed_data import encoded, put, tar_of, write_texts

pytestmark = [pytest.mark.integration, pytest.mark.virtual]
SHORT = (
    *QUICK,
    "trainer.max_steps=12",
    "checkpoint.every_s=100",
    "task.data.batch_size=4",
    "task.data.validation_samples=8",
    "task.data.shuffle_buffer=16",
    "task.module.optimizer.warmup_steps=0",
    "task.module.optimizer.lr=2e-3",
)
TASKS = {
    "causal_lm": ("task.data.train=texts.parquet", "task.data.sequence_length=16"),
    "clip": (
        "task.data.train=pairs.tar",
        "task.data.zero_shot=photos",
        "task.module.model=tiny",
    ),
    "vlm": (
        "task.data.train=pairs.tar",
        "task.data.text=texts.parquet",
        "task.data.text_batch_size=1",
        "task.data.text_length=16",
        "task.module.caption_length=8",
    ),
    "classifier": (
        "task.data.train=photos",
        "task.module.model=squeezenet1_1",
        "task.module.image_size=32",
        "task.module.optimizer.lr=3e-4",
        "trainer.max_steps=36",
    ),
}
METRICS = {
    "causal_lm": "perplexity",
    "clip": "zero_shot_accuracy",
    "vlm": "perplexity",
    "classifier": "accuracy",
}


@pytest.fixture(scope="module")
def files(tmp_path_factory):
    folder, pairs = tmp_path_factory.mktemp("files"), []
    write_texts(folder / "texts.parquet", [f"colour {n} is {COLOURS[n % 8]}" for n in range(400)])
    for number in range(160):
        colour = COLOURS[number % 4]
        image = encoded(Image.new("RGB", (12 + number, 12), colour))
        pairs.append((f"{number:09d}", {"jpg": image, "txt": colour.encode()}))
        put(folder / "photos" / colour / f"{number}.jpg", image)
    put(folder / "pairs.tar", tar_of(pairs))
    return folder


@pytest.fixture(autouse=True)
def among_the_files(files, monkeypatch):
    monkeypatch.chdir(files)


def values_of(*overrides):
    with initialize_config_module("dd_lightning.conf", version_base="1.3"):
        return OmegaConf.to_container(compose("config", list(overrides)), resolve=True)


def play(folder, task, *overrides):
    settings = check_settings(values_of(f"task={task}", *SHORT, *TASKS[task], *overrides))
    outcome = prepare(settings, folder, Silent()).execute()
    assert outcome.status == "finished" and not outcome.problems, outcome.problems
    summary = json.loads((folder / "summary.json").read_text())
    assert summary["loss"]["validation"] < summary["loss"]["initial"]
    assert "guard" not in summary and "ruined" not in summary
    return summary


@pytest.mark.parametrize("task", TASKS)
def test_two_learners_train_the_task_and_its_global_weights_load_again(task, tmp_path):
    summary = play(tmp_path, task)
    assert METRICS[task] in summary["metrics"] and summary["data"]["read"]
    again = load_trained(tmp_path).validate()
    assert again["val_loss"] == pytest.approx(summary["loss"]["validation"])


def test_a_locked_tower_never_travels_and_the_export_loads_in_open_clip(tmp_path):
    import open_clip

    first = small("clip")
    first.configure_model()
    first.export_open_clip(tmp_path / "first")
    tower = ("pretrained=true", "pretrained_towers=[text]", "lock=text", "micro_batch_size=2")
    tower = (*tower, f"model={tmp_path / 'first'}")
    summary = play(tmp_path / "run", "clip", *(f"task.module.{one}" for one in tower))
    (layout,) = (one for one in read_events(tmp_path / "run") if one["event"] == "layout")
    assert sum(layout["elements"]) == sum(map(torch.numel, first.model.visual.parameters())) + 1
    # all traffic of the run is less than one copy of the locked tower
    assert sum(summary["bytes"].values()) < first.model.token_embedding.weight.nbytes
    export = ["export", str(tmp_path / "run"), "--format", "open_clip", "--out"]
    assert main([*export, str(tmp_path / "out")]) == 0
    loaded = open_clip.create_model(f"local-dir:{tmp_path / 'out'}").state_dict()
    torch.testing.assert_close(loaded, load_trained(tmp_path / "run").module.model.state_dict())
    for name, before in first.model.state_dict().items():
        assert torch.equal(loaded[name], before) != name.startswith(("visual.", "logit_")), name


def test_the_report_of_a_vlm_has_its_accuracy_and_captions(tmp_path):
    summary = play(tmp_path, "vlm")
    last = list(read_evaluations(tmp_path))[-1]["examples"]
    assert len(last) == 4 and {one["expected"] for one in last} <= set(COLOURS)
    page = report_run(tmp_path).read_text()
    assert page.count("data:image/jpeg;base64,") == 4 and page.count('class="tile"') == 6
    assert f"to {summary['metrics']['token_accuracy']:.1%}" in page
    assert (tmp_path / "figures" / "metric.svg").is_file()


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*no effect under algorithm=data_parallel")
@pytest.mark.parametrize("task", TASKS)
def test_the_data_parallel_baseline_trains_the_task(task, tmp_path):
    play(tmp_path, task, "algorithm=data_parallel")


def test_an_estimate_counts_a_large_model_without_building_it():
    values = values_of("experiment=ladder_1300m", "task.module.tokenizer=bytes")
    assert 1.2e9 < sum(math.prod(one.shape) for one in trained_tensors(values)) < 1.3e9
