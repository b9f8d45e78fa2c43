"""What the launcher does of a run's task while it imports torch: checks, and data."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest
import yaml
from omegaconf import OmegaConf

import conf
from dd_lightning.experiment.training import early
from dd_lightning.launch.jobs.preparation import EARLY
from dd_lightning.tasks.data.shards import read_manifest
from dd_lightning.tasks.text.prepare import read_data

pytestmark = pytest.mark.unit
TASKS = ("text", "text_moe", "vision", "vision_language")


def task_of(name: str, **data: object) -> dict:
    """As `conf/` composes it."""
    folder = Path(conf.__file__).parent / "task"
    own = OmegaConf.load(folder / f"{name}.yaml")
    base = [
        OmegaConf.load(folder / f"{one}.yaml") for one in own.pop("defaults", []) if one != "_self_"
    ]
    whole = OmegaConf.merge({"seed": 0}, {"task": OmegaConf.merge(*base, own)})
    OmegaConf.update(whole, "task.data", data)
    return OmegaConf.to_container(whole.task, resolve=True)


def written(folder: Path, task: dict) -> Path:
    file = folder / "config.yaml"
    file.write_text(yaml.safe_dump({"task": task}))
    return file


@pytest.mark.parametrize(
    ("name", "wrong", "said"),
    [
        ("text", "module.optimizer.kind=sgd", "task.module: optimizer.kind is 'sgd'"),
        ("text", "module.gpt.heads=7", "task.module: gpt.width 96 is not a multiple"),
        ("text", "data.source=foo", "task.data.source is 'foo'"),
        ("text", "data.batch_size=0", "task.data.batch_size is 0"),
        ("text", "data.split=class", "task.data.split is 'class', allowed with"),
        ("text_moe", "module.moe.top_k=9", "task.module: moe.top_k is 9"),
        ("vision", "module.vit.width=50", "task.module: vit.width 50 is not a multiple"),
        ("vision", "module.vit.patch=3", "task.module: vit.patch is 3, which does not divide"),
        ("vision", "module.architecture=vgg", "task.module.architecture is 'vgg'"),
        ("vision", "data.size=2", "task.data.size is 2"),
        ("vision", "data.classes=7", "task.data.classes is 7, but source digits has 10"),
        ("vision", "data.crop_padding=8", "task.data.crop_padding is 8"),
        ("vision_language", "module.objective=all", "task.module.objective is 'all'"),
        ("vision_language", "module.contrast.temperature=2", "task.module: contrast.temperature"),
        ("vision_language", "data.vocabulary=9", "task.data.vocabulary is 9"),
    ],
)
def test_a_wrong_setting_is_refused(name, wrong, said, tmp_path, capsys):
    task = OmegaConf.create(task_of(name, cache_dir=str(tmp_path)))
    key, value = wrong.split("=")
    OmegaConf.update(task, key, yaml.safe_load(value))
    assert early.main(written(tmp_path, OmegaConf.to_container(task))) == 2
    assert json.loads(capsys.readouterr().out)["refused"].startswith(said)


@pytest.mark.parametrize("name", TASKS)
def test_settings_are_checked_without_torch(name, tmp_path):
    file = written(tmp_path, task_of(name, cache_dir=str(tmp_path), validation_half="third"))
    code = (
        f"import sys; from {EARLY} import main; from pathlib import Path; "
        f"assert main(Path({str(file)!r})) == 2; "
        "assert not {'torch', 'lightning', 'torchvision'} & sys.modules.keys()"
    )
    done = subprocess.run([sys.executable, "-c", code], check=True, timeout=60, capture_output=True)
    assert b"task.data.validation_half is 'third'" in done.stdout


def test_a_learners_own_settings_are_checked_too(tmp_path, capsys):
    file = written(tmp_path, task_of("text", cache_dir=str(tmp_path)))
    own = {"learner": {"overrides": {1: {"task": {"data": {"batch_size": 0}}}}}}
    file.write_text(yaml.safe_dump(yaml.safe_load(file.read_text()) | own))
    assert early.main(file) == 2
    assert "task.data.batch_size is 0" in capsys.readouterr().out


def test_what_a_task_does_not_check_early_is_left_to_its_classes(tmp_path):
    """As one that is new in `tasks/`, or a module with a setting left out."""
    new = {"_target_": "dd_lightning.tasks.data.New"}
    assert early.main(written(tmp_path, {"module": new, "data": new})) == 0
    without_size = {"_target_": "dd_lightning.tasks.vision.VisionModule", "architecture": "vit"}
    assert early.main(written(tmp_path, {"module": without_size, "data": new})) == 0


def test_settings_of_other_peoples_modules_are_their_own(tmp_path):
    module = {"_target_": "mine.Model", "optimizer": "sgd", "gpt": {"layers": 3}}
    (tmp_path / "texts").mkdir()
    for number in range(40):
        (tmp_path / "texts" / f"{number}.txt").write_text(f"{number} " * 200)
    data = task_of("text", cache_dir=str(tmp_path), source="folder", path=str(tmp_path / "texts"))
    data = data["data"] | {"num_shards": 2}
    assert early.main(written(tmp_path, {"module": module, "data": data})) == 0
    assert read_manifest(read_data(data).folder()).train
