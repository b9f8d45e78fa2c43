"""An export has the trained model in every tensor, or nothing is written."""

from __future__ import annotations

import json
import os
from pathlib import Path

import lightning.pytorch as pl
import pytest
import torch
from safetensors.torch import load_file, save_file
from torch import nn

from dd_lightning import Learner
from dd_lightning.cli import main
from dd_lightning.commands.export_files import lightning_checkpoint
from dd_lightning.errors import SettingError
from dd_lightning.experiment.training.trained import load_trained
from dd_lightning.protocol.config import SyncerConfig
from dd_lightning.tasks.models import CausalLMModule, ClassifierModule
from tests.socket_run import run_over_sockets

pytestmark = [pytest.mark.integration, pytest.mark.patient]
WIDTH = 300  # of a frozen matrix that is too large to be sent
FORMATS = ("lightning", "state_dict", "safetensors")
ALGORITHM = {"preset": "diloco", "fragments": 1, "sync_every": 2}
CONFIG = SyncerConfig.load({"learners": 1, "algorithm": ALGORITHM})
MODULE = ("--module", f"{__name__}.Model")


class Model(pl.LightningModule):
    def __init__(self):
        super().__init__()
        self.backbone = nn.Linear(WIDTH, WIDTH).requires_grad_(False)
        self.head = nn.Linear(WIDTH, 1)


class Pretrained(Model):
    def __init__(self):
        super().__init__()
        self.backbone.load_state_dict(torch.load("../backbone.pt"))


class Deeper(Pretrained):
    def __init__(self):
        super().__init__()
        self.more = nn.Linear(2, 2)


@pytest.fixture(scope="module")
def trained(tmp_path_factory):
    """The folder of a run and its files, and the model that it has trained."""
    folder, model = tmp_path_factory.mktemp("frozen"), Model()
    torch.save(model.backbone.state_dict(), folder / "backbone.pt")

    def learn(address):
        optimizer = torch.optim.SGD(model.head.parameters(), 0.1)
        with Learner(model, optimizer, max_steps=2, syncer=address) as learner:
            while not learner.done:
                model.head(model.backbone(torch.ones(WIDTH))).sum().backward()
                optimizer.step()
                learner.step()
        learner.load_global()

    run_over_sockets(folder / "run", CONFIG, learn)
    learners = Model()
    learners.backbone = model.backbone
    torch.save(lightning_checkpoint(learners), folder / "learner.ckpt")
    torch.save(lightning_checkpoint(Model()), folder / "other.ckpt")
    save_file(model.backbone.state_dict(), folder / "backbone.safetensors")
    return folder, model.state_dict()


@pytest.fixture(autouse=True)
def _in_empty_folder(trained, tmp_path, monkeypatch):
    (trained[0] / tmp_path.name).mkdir()
    monkeypatch.chdir(trained[0] / tmp_path.name)


def export(form, *words):
    return main(["export", "../run", "--format", form, "--out", "new/model", *words])


def exported(form, *words):
    assert export(form, *words) == 0
    found = load_file("new/model") if form == "safetensors" else torch.load("new/model")
    return found.get("state_dict", found)


@pytest.mark.parametrize("form", FORMATS)
@pytest.mark.parametrize("words", [MODULE, ("--learner", "../other.ckpt")])
def test_another_backbone_is_refused_or_left_out(trained, form, words, capsys):
    assert export(form, *words) == 2 and not os.listdir()
    (line,) = capsys.readouterr().err.splitlines()
    assert "backbone.weight" in line and "--learner" in line
    rest = {name: value for name, value in trained[1].items() if name != "backbone.weight"}
    torch.testing.assert_close(dict(exported(form, *words, "--allow-partial")), rest)


@pytest.mark.parametrize("form", FORMATS)
@pytest.mark.parametrize(
    "words",
    [
        ("--learner", "../learner.ckpt"),
        ("--module", f"{__name__}.Pretrained"),
        (*MODULE, "--learner", "../backbone.pt"),
        (*MODULE, "--learner", "../backbone.safetensors"),
    ],
)
def test_the_learners_backbone_counts_from_anywhere(trained, form, words):
    torch.testing.assert_close(exported(form, *words), trained[1])


def test_only_the_part_that_is_asked_for_must_be_complete(trained):
    assert export("safetensors") == export("safetensors", "--strip-prefix", "backbone") == 2
    head = exported("safetensors", "--strip-prefix", "head")
    torch.testing.assert_close(head["weight"], trained[1]["head.weight"])


def test_a_layer_that_the_run_never_had_is_refused(capsys):
    torch.save(lightning_checkpoint(Deeper()), "deeper.ckpt")
    for words in (("--module", f"{__name__}.Deeper"), ("--learner", "deeper.ckpt")):
        assert export("lightning", *words) == 2
        assert "more.bias, more.weight" in capsys.readouterr().err


@pytest.mark.parametrize("damage", ["flipped", "cut", "emptied"])
def test_a_damaged_file_of_a_learner_is_named(damage, capsys):
    data = bytearray(Path("../learner.ckpt").read_bytes())
    data[len(data) // 8 * 4] ^= 1  # the lowest bit of a weight, which no frozen checksum covers
    Path("hurt.ckpt").write_bytes({"flipped": data, "cut": data[:-99], "emptied": b""}[damage])
    assert export("lightning", "--learner", "hurt.ckpt") == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert "hurt.ckpt" in line and "damaged" in line


def test_only_the_complete_model_is_evaluated(trained):
    def load(name):
        Path("config.yaml").write_text(
            f"seed: 1\ntask: {{module: {{_target_: {__name__}.{name}}}, data: {{_target_: a.B}}}}"
        )
        return load_trained(Path("../run"), Path()).module.state_dict()

    with pytest.raises(SettingError, match=r"Nothing is scored.*backbone\.weight"):
        load("Model")
    torch.testing.assert_close(load("Pretrained"), trained[1])


def test_a_task_that_makes_its_layers_later_is_exported_without_its_module(trained):
    Path("config.yaml").write_text("task: {module: {_target_: lightning.LightningModule}}")
    found = exported("safetensors", "--run", ".", "--learner", "../backbone.pt")
    torch.testing.assert_close(found, trained[1])


@pytest.mark.slow
@pytest.mark.parametrize("task", ["causal_lm", "classifier"])
def test_a_task_whose_weights_were_all_trained_needs_no_base_model(task):
    if task == "classifier":
        settings = {"model": "squeezenet1_1", "classes": 3}
        module, gone = ClassifierModule(**settings), {"pretrained": "gone.pt"}
    else:
        settings = {}
        module, gone = CausalLMModule(), {"model": "./gone", "pretrained": True}
    module.configure_model()
    held = module if task == "causal_lm" else nn.ModuleDict({"model": module.model})
    target = {"_target_": f"dd_lightning.tasks.models.{type(module).__name__}"}

    def learn(address):
        optimizer = torch.optim.SGD(module.parameters(), 0.1)
        with Learner(held, optimizer, max_steps=2, syncer=address) as learner:
            while not learner.done:
                sum(weight.sum() for weight in module.parameters()).backward()
                optimizer.step()
                learner.step()
        learner.load_global()

    run_over_sockets(Path("run").absolute(), CONFIG, learn)
    Path("run/config.yaml").write_text(json.dumps({"task": {"module": target | settings | gone}}))
    assert main(["export", "run", "--out", "model.ckpt"]) == 0
    torch.testing.assert_close(dict(torch.load("model.ckpt")["state_dict"]), module.state_dict())
    assert main(["export", "run", "--format", module.export_format, "--out", "model"]) == 0
    loaded = (
        torch.load("model")
        if task == "classifier"
        else type(module.model).from_pretrained("model").state_dict()
    )
    torch.testing.assert_close(loaded, module.model.state_dict())


class Remembers(nn.Linear):
    """Has extra state, and a queue that is too large for the run to store."""

    def __init__(self):
        super().__init__(2, 1)
        self.register_buffer("queue", torch.zeros(1 << 20))
        self.seen = {"steps": 0, "last": (None, torch.zeros(2))}

    def get_extra_state(self):
        return self.seen

    def set_extra_state(self, state):
        self.seen = state


def test_state_that_changes_is_exported_as_it_was_at_the_end_or_not_at_all(capsys):
    model = Remembers()
    torch.save(model.state_dict(), "first.pt")

    def learn(address):
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        with Learner(model, optimizer, max_steps=12, syncer=address) as learner:
            while not learner.done:
                model(torch.ones(2)).sum().backward()
                optimizer.step()
                model.queue += 1
                model.seen = {"steps": model.seen["steps"] + 1, "last": ("a", model.queue[:2] * 1)}
                learner.step()
                saved = {"model": model.state_dict(), "learner": learner.state_dict()}
                torch.save(saved, f"{model.seen['steps']}.pt")

    run_over_sockets(Path("own"), CONFIG, learn)
    words = ["export", "own", "--format", "state_dict", "--out", "model.pt"]
    for file in ("first.pt", "3.pt"):
        assert main([*words, "--learner", file]) == 2 and file in capsys.readouterr().err
    assert main([*words, "--allow-partial"]) == 0
    found = torch.load("model.pt")
    assert "queue" not in found and repr(found["_extra_state"]) == repr(model.seen)
    assert main([*words, "--learner", "12.pt"]) == 0
    assert torch.equal(torch.load("model.pt")["queue"], model.queue)
