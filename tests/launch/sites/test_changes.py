"""What a resume changes arrives where it acts, at a site that has only its first file."""

import functools
import json

import lightning.pytorch as pl
import pytest
import torch
from lightning.pytorch.demos.boring_classes import BoringModel

from dd_lightning.errors import SettingError
from dd_lightning.experiment.settings.command_line import with_open_keys
from dd_lightning.experiment.settings.site_settings import parse_entry, sites_of
from dd_lightning.experiment.settings.tree import check_settings
from dd_lightning.experiment.training.optimizer_settings import OptimizerSettings
from dd_lightning.experiment.training.steering import OPTIMIZER, STEERABLE
from dd_lightning.launch.commands import join
from dd_lightning.launch.resuming.extension import (
    changes_in,
    refuse_unknown,
    store_changes,
    without_effect,
)
from dd_lightning.launch.resuming.resume import read_run
from dd_lightning.launch.resuming.resumed_changes import check_changed_task, completed, record
from dd_lightning.launch.sites.changes import current_settings, write_changes
from dd_lightning.launch.sites.home import HomePlace
from dd_lightning.launch.sites.site_file import site_path, write_site_file
from dd_lightning.records.site_reports import SiteReports
from dd_lightning.settings.nested import value_at
from dd_lightning.settings.yaml_files import read_stored
from dd_lightning.syncer.resuming import continued
from dd_lightning.syncer.settings import load_config
from dd_lightning.tasks.optimizer import OptimizerConfig, optimizer_of
from dd_lightning.transport.keys import add_keys, revoke_keys
from tests.sites import settings_of, write_run
from tests.trainers import QUIET
from tests.unit.test_launch_settings import resolved

pytestmark = [
    pytest.mark.unit,
    pytest.mark.filterwarnings("ignore::lightning.fabric.utilities.warnings.PossibleUserWarning"),
]
SITES = {"a": {}, "b.x": {"task.data.batch_size": 64}}
NEW = {"lr": 1e-3, "schedule": "wsd", "warmup_steps": 2, "total_steps": 8, "final_ratio": 0.3}
NEW |= {"weight_decay": 0.01, "beta1": 0.8, "beta2": 0.9, "decay_share": 0.9, "eps": 1e-6}
NEW |= {"muon_lr": 5e-3, "muon_momentum": 0.7, "muon_nesterov": False}


def resume(run, *words):
    (run / "tape.jsonl").touch()
    overrides = with_open_keys([*words, "launcher.resume=last"])
    given = resolved(*overrides)
    changes = completed(read_stored(run / "config.yaml"), changes_in(overrides, given))
    settings = check_settings(read_run(run, "last", changes))
    refuse_unknown(overrides, given, settings.values)
    print(*without_effect(overrides, given, settings.values))
    store_changes(settings, run, changes)
    write_changes(run, settings.values)
    return settings


def at_site(run, file):
    return current_settings(file, SiteReports(run, print).take(file.name, {})["changes"])


@pytest.fixture(scope="module")
def file(tmp_path_factory):
    return write_run(tmp_path_factory.mktemp("run"), ["a"])["a"]


def test_every_change_reaches_the_sites_and_their_own_settings_win(tmp_path):
    files = write_run(tmp_path, SITES, "task=causal_lm", f"{OPTIMIZER}.kind=muon")
    new = dict.fromkeys(STEERABLE, 3) | {f"{OPTIMIZER}.{key}": one for key, one in NEW.items()}
    new |= {"trainer.max_steps": 10**6, "task.data.train": {"/a.txt": 1}, "launcher.queue_s": 99}
    del new[f"{OPTIMIZER}.muon_lr"]
    resume(tmp_path, *(f"{key}={json.dumps(one)}".replace('"', "") for key, one in new.items()))
    new |= {f"{OPTIMIZER}.muon_lr": 1e-3, "timeouts.queue": 99}
    own = ("launcher.sites.b.x.task.data.train=/b", "launcher.sites.b.x.ssh=other")
    assert sites_of(resume(tmp_path, *own).values)["b.x"].ssh == "other"
    a, b = (at_site(tmp_path, file) for file in files.values())
    assert {key: value_at(a, key) for key in new} == new
    assert (b["task"]["data"]["batch_size"], b["task"]["data"]["train"]) == (64, "/b")
    assert a["learner"]["share"]["count"] == b["learner"]["share"]["count"] == 1
    joined = at_site(tmp_path, files["a"].overridden(parse_entry([f"{OPTIMIZER}.lr=0.5"])))
    assert value_at(joined, OPTIMIZER) == value_at(a, OPTIMIZER) | {"lr": 0.5, "muon_lr": 0.5}


def test_a_new_setup_needs_a_new_file(tmp_path):
    files = write_run(tmp_path, SITES)
    values = resume(tmp_path, "launcher.sites.a.setup=activate").values
    with pytest.raises(SettingError, match=r"stale.*launcher\.setup"):
        at_site(tmp_path, files["a"])
    assert at_site(tmp_path, files["b.x"])["launcher"]["setup"] == ""
    renewed = write_site_file(tmp_path, values, "a")
    assert at_site(tmp_path, renewed)["launcher"]["setup"] == "activate"


@pytest.mark.parametrize(
    "changes",
    [
        {"task.module._target_": "other.Module"},
        {f"{OPTIMIZER}.lr": {"_target_": "other.rate"}},
        {"task.script": "other.py"},
        {"task.arguments": ["other"]},
        {"task.data.path": "${oc.env:HOME}"},
        {"task.data.train": {"pipe:true": 1}},
        {"task.data.train": "/a::p{i,}pe:true"},
    ],
)
def test_no_code_comes_over_the_connection(file, changes):
    with pytest.raises(SettingError, match="only a new file may change"):
        current_settings(file, changes)


def test_join_accepts_the_keys_of_a_plan_and_keeps_its_ranks(file):
    words = ["price=3", "mbit_s=9", "gpus=H100:8", "gpu_memory_gb=80"]
    assert file.overridden(parse_entry(words)) == file.overridden({})


def test_join_refuses_an_ssh_host(file):
    with pytest.raises(SettingError, match="ssh is a setting of `launch`"):
        file.overridden(parse_entry(["ssh=host"]))


def test_join_goes_on_after_saying_that_setup_has_no_effect(tmp_path, capsys):
    write_run(tmp_path, ["a"])
    words = [str(site_path(tmp_path, "a")), "setup=activate", "ssh=null", f"--folder={tmp_path}"]
    assert join.main([*words, "--stop"]) == 0
    assert "setup has no effect" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("task", "words"),
    [
        ("task=text", f"seed=9 {OPTIMIZER}.kind=muon +trainer.benchmark=true learners=7"),
        (
            "task=script task.script=a.py",
            f"trainer.gradient_clip_val=7 {OPTIMIZER}.lr=1 launcher.sites.a.task.data.train=/a",
        ),
    ],
)
def test_a_resume_warns_of_fixed_settings_and_keeps_them(tmp_path, capsys, task, words):
    write_run(tmp_path, [*SITES], *task.split())
    before = resume(tmp_path).values
    assert resume(tmp_path, *words.split()).values == before
    said = capsys.readouterr().out
    assert all(f"{word} has no effect" in said for word in words.split())


def test_a_resume_refuses_what_the_run_does_not_have(tmp_path):
    write_run(tmp_path, SITES)
    for word in (
        "task.data.batchsize=3",
        "task.module.optimiser.lr=1",
        "launcher.sites.c.ssh=host",
    ):
        with pytest.raises(SettingError, match=word.partition("=")[0]):
            resume(tmp_path, word)
    with pytest.raises(SettingError, match="has no field rate"):
        check_changed_task(resume(tmp_path, f"{OPTIMIZER}.rate=1"), {f"{OPTIMIZER}.rate": 1})


@pytest.mark.parametrize(
    ("first", "then"),
    [
        ("merge=auto", "outer.momentum=0.9"),
        ("merge=auto", "merge=rda"),
        ("outer.momentum=0.9", "outer.momentum=auto"),
        ("outer.lr=0.5", "merge=rda"),
    ],
)
@pytest.mark.parametrize(
    "task", ["task=text", "task=script task.script=a.py +syncer.max_steps=900"]
)
def test_the_outer_step_is_that_of_a_new_run(tmp_path, task, first, then):
    first, then = [*task.split(), f"algorithm.{first}"], f"algorithm.{then}"
    write_run(tmp_path, [*SITES], *first)
    before = load_config(tmp_path / "syncer.yaml", []).for_steps(None).to_dict()
    resume(tmp_path, then)
    outer = continued(before, read_stored(tmp_path / "syncer.yaml")).algorithm.outer
    assert outer == settings_of([*SITES], *first, then).syncer.for_steps(None).algorithm.outer


def fit(configure, settings, steps, checkpoint=None):
    """Return the Trainer, and the options of the optimizer's groups at each step."""
    module, used = BoringModel(), []
    module.configure_optimizers = functools.partial(configure, module, settings)
    module.on_before_optimizer_step = lambda optimizer: used.append(
        [group | {"params": None} for group in optimizer.param_groups]
    )
    callback = OptimizerSettings({"task": {"module": settings}, "launcher": {}})
    options = {"max_steps": steps, "limit_val_batches": 0, "callbacks": [callback]}
    trainer = pl.Trainer(**QUIET | options)
    trainer.fit(module, ckpt_path=checkpoint)
    return trainer, used


def adamw(module, settings):
    return optimizer_of(module, OptimizerConfig(**settings))


def muon(module, settings):
    return optimizer_of(module, OptimizerConfig(kind="muon", **settings), [module.layer.weight])


def recursive(module, settings):
    optimizer = torch.optim.Adam(module.parameters(), settings.get("lr", 0.1))
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
    return [optimizer], [{"scheduler": scheduler, "interval": "step"}]


@pytest.mark.parametrize("configure", [adamw, muon, recursive])
def test_new_settings_hold_from_the_first_step_and_the_moments_stay(tmp_path, configure):
    assert {*NEW, "kind"} == OptimizerConfig.__dataclass_fields__.keys()
    fit(configure, {}, 3)[0].save_checkpoint(tmp_path / "a.ckpt")
    trainer, used = fit(configure, NEW, 6, tmp_path / "a.ckpt")
    assert used == fit(configure, NEW, 6)[1][3:]
    assert trainer.optimizers[0].state[trainer.model.layer.bias]["step"] == 6


def test_a_rate_that_the_module_has_lowered_outlives_a_plain_restart(tmp_path):
    trainer, _ = fit(recursive, {}, 3)
    trainer.optimizers[0].param_groups[0]["lr"] = 1e-5
    trainer.save_checkpoint(tmp_path / "a.ckpt")
    assert fit(recursive, {}, 4, tmp_path / "a.ckpt")[1][0][0]["lr"] == 1e-5


@pytest.mark.parametrize(
    ("codes", "waits"), [((130, 130), True), ((130, 1), True), ((130, 0), False)]
)
def test_the_run_waits_for_sites_that_have_left_before_its_end(tmp_path, codes, waits):
    write_run(tmp_path, SITES)
    host = HomePlace(settings_of(SITES), tmp_path, print)
    host.sleep(0)
    for name, code in zip(SITES, codes, strict=True):
        SiteReports(tmp_path, print).take(name, {"exit_code": code})
    assert host.expects_learners() == waits


def test_a_resume_invites_a_revoked_site_only_once_it_has_a_new_key(tmp_path):
    write_run(tmp_path, SITES)
    revoke_keys(tmp_path / "keys", ["a"])
    said = []
    host = HomePlace(settings_of(SITES), tmp_path, said.append)
    host.sleep(0)
    assert "site a gets no file: its key was revoked" in said
    assert "join a.site" not in str(said)
    (tmp_path / "keys" / "learner-a.key").unlink()
    add_keys(tmp_path / "keys", ["a"])
    host.sleep(0)
    assert "join a.site" in said[-1]


@pytest.mark.parametrize(
    ("first", "keys", "warns"),
    [
        ("kind=muon", [f"{OPTIMIZER}.lr"], True),
        ("kind=muon", [f"launcher.sites.a.{OPTIMIZER}.lr"], True),
        ("kind=muon", [f"{OPTIMIZER}.lr", f"{OPTIMIZER}.muon_lr"], False),
        ("kind=adamw", [f"{OPTIMIZER}.lr"], False),
    ],
)
def test_a_new_rate_that_leaves_muons_own_rate_is_warned_of(tmp_path, first, keys, warns):
    write_run(tmp_path, SITES, f"{OPTIMIZER}.{first}")
    settings = resume(tmp_path, *(f"{key}=1e-4" for key in keys))
    *_, last = record(tmp_path, 0, settings, dict.fromkeys(keys, (1e-3, 1e-4)))
    assert (f"keep their rate; {keys[0].removesuffix('lr')}muon_lr" in last) == warns


def test_a_new_file_of_sites_is_answered_with_the_way_to_change_a_site():
    (said,) = without_effect(["launcher.sites=edited.yaml"])
    assert "launcher.sites.NAME.KEY=VALUE" in said and "new run" not in said
