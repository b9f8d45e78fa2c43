"""Every setting that a resume or `join` accepts is seen where it acts.

The optimizer's are in test_changes.py, and the syncer's in test_syncer_settings_path.py.
"""

import os
import sys
from itertools import islice
from unittest.mock import Mock, create_autospec, patch

import lightning.pytorch as pl
import pytest
import torch

from dd_lightning.experiment.running.configs import write_configs
from dd_lightning.experiment.settings.experiment import Experiment
from dd_lightning.experiment.settings.launcher import JOB_OPTIONS
from dd_lightning.experiment.settings.learner import data_share
from dd_lightning.experiment.settings.permissions import keys_with
from dd_lightning.experiment.settings.site_settings import OVERRIDABLE, Site, parse_entry
from dd_lightning.experiment.settings.syncer_settings import GROUP, MAX_STEPS, OF_SYNCER
from dd_lightning.experiment.settings.tree import check_settings
from dd_lightning.experiment.training.learner import train
from dd_lightning.experiment.training.steering import STEERABLE
from dd_lightning.experiment.training.task import build_data
from dd_lightning.launch.commands import launch
from dd_lightning.launch.jobs.learner_command import learner_command
from dd_lightning.launch.jobs.syncers import syncer_arguments
from dd_lightning.launch.sites.home import HomePlace
from dd_lightning.launch.sites.local_site import LocalSite
from dd_lightning.launch.sites.runner import SiteRunner
from dd_lightning.launch.sites.scheduler_job import SchedulerJob
from dd_lightning.launch.sites.site_file import (
    OF_A_PLAN,
    SiteFile,
    site_path,
    write_addresses,
    write_site_file,
)
from dd_lightning.launch.sites.ssh import ATTACH
from dd_lightning.learner.learner import Learner
from dd_lightning.protocol.config import SyncerConfig
from dd_lightning.settings.fields import May
from dd_lightning.settings.nested import is_below
from dd_lightning.settings.reading import read_struct
from dd_lightning.syncer.settings import load_config
from dd_lightning.transport.addresses import locate
from tests.launch.clusters.test_engine_options import scripts_of
from tests.launch.sites.test_changes import at_site, resume
from tests.memory_syncer import memory_syncers
from tests.sites import write_run
from tests.support import streamed_data
from tests.support.loops import ADDRESS, Net
from tests.support.streamed_data import FIRST_NUMBER, attached, pair, put, tar_of, write_texts
from tests.trainers import WAIT_S
from tests.unit.test_launch_settings import resolved

pytestmark = [pytest.mark.integration, pytest.mark.patient, pytest.mark.filterwarnings("ignore")]
OWN_WAYS = ["resume of one site", "join"]
ALL_WAYS = pytest.mark.parametrize("way", ["resume", *OWN_WAYS])
TEXT = {"task.data.source": "folder", "task.data.path": "new", "task.data.batch_size": 3}
TEXT |= {"task.data.num_workers": 1}
STREAM = {"task.data.train": "7.jsonl", "task.data.validation": "8.jsonl"}
STREAM |= {"task.data.text_field": "body", "task.data.batch_size": 3, "task.data.num_workers": 1}
STREAM |= {"task.data.encoding": "cp1252", "task.data.sequence_length": 8}
MIXED_IN = {"task.data.text": "7.jsonl"}
TRAINER = {"trainer.gradient_clip_val": 0.25, "trainer.accumulate_grad_batches": 2}
MODULE = {"task.module.lr": 0.5, "task.module.learning_rate": 0.25, "task.module.weight_decay": 0.1}
RANKS = {"learner.name": "ddp", "learner.devices": 2}
ARGUMENTS = {"task.arguments": "[rate,2]"}
ROUTE = {"address": "tcp://127.0.0.1:7", "proxy": "http://127.0.0.1:9", "dataset": "mine"}
SSH = {"ssh": "new.invalid", "tunnel": True, "workdir": "/new/place", "setup": "activate_new"}
ENGINES = ["slurm", "ray"]
HOME = {"launcher.ssh_command": "other-ssh", "launcher.address": "tcp://127.0.0.1:5"}
SYNCER = {"launcher.mirror": "copies", "launcher.metrics": "127.0.0.1:9100"}
SYNCER |= {"launcher.listen": "tcp://localhost:0", "evaluate.accelerator": "cpu"}
JOBS = {"launcher.max_restarts": 17, "launcher.restart_after_s": 1.5, "launcher.wait": False}
JOBS |= {"launcher.syncer.time": 77, "launcher.parameters": 10**10, "launcher.queue_s": 9999}
FROZEN = {"launcher.frozen_parameters": 10**10}
OTHER_SYNCERS = {"launcher.other_syncers": "['tcp://new.example:7']"}


def test_every_accepted_setting_has_a_case():
    assert {*STEERABLE} == {*TEXT, *STREAM, *MIXED_IN, *TRAINER, *MODULE}
    of_a_site = {*keys_with(May.RESUME_SITE)} - {*STEERABLE}
    assert of_a_site == {*RANKS, *ARGUMENTS, *ROUTE, *SSH, *ENGINES}
    cases = [*ARGUMENTS, *HOME, *SYNCER, *JOBS, *(f"launcher.learner.{one}" for one in JOB_OPTIONS)]
    cases += [*FROZEN, *STEERABLE, *OTHER_SYNCERS]
    of_syncer = (GROUP, MAX_STEPS, *OF_SYNCER)
    changeable = [key for key in keys_with(May.RESUME) if not is_below(key, of_syncer)]
    others = [key for key in changeable if not any(is_below(one, [key]) for one in cases)]
    # test_takeover.py and test_phases.py use these, and the evaluator reads its own from the run.
    elsewhere = ["launcher.recovery_key", "phases"]
    assert [key for key in others if not key.startswith("evaluate.")] == elsewhere
    refused = {*OF_A_PLAN, "ssh"}
    assert {*Site.__struct_fields__} - refused <= {*of_a_site, *OVERRIDABLE}


@pytest.fixture
def run(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("DD_DATA", str(tmp_path / "data"))
    with patch.dict(os.environ):  # a learner sets its seeds there, and a site its proxy
        yield tmp_path / "run"


@pytest.fixture
def running(monkeypatch):
    algorithm = {"preset": "paper", "fragments": 1, "clock": "own"}
    config = {"learners": 1, "algorithm": algorithm, "timeouts": {"stay": WAIT_S}}
    with memory_syncers(monkeypatch) as start:
        yield start(SyncerConfig.load(config))


def typed(settings, prefix=""):
    return [f"++{prefix}{key}={value}" for key, value in settings.items()]


def changed(run, file, way, settings):
    """Return the settings with which the site starts its learner, from its first file."""
    if way == "join":
        return at_site(run, file.overridden(parse_entry(typed(settings))))
    resume(run, *typed(settings, "" if way == "resume" else "launcher.sites.a."))
    return at_site(run, file)


def runner_of(run, way, settings):
    """Return a site's runner after a change that needs a new file, or `join`."""
    file = write_run(run, ["a", "b"])["a"]
    if way == "join":
        file = file.overridden(parse_entry(typed(settings)))
    else:
        file = write_site_file(run, resume(run, *typed(settings, "launcher.sites.a.")).values, "a")
    runner = SiteRunner(LocalSite(file, run.parent, Mock(requested=False)), 0, Mock())
    runner.site.folder.mkdir()
    runner.site.unpack()
    return runner


def write_corpus(folder, word):
    for number in range(20):
        put(folder / f"{number}.txt", " ".join(f"{word}{number}.{one}" for one in range(200)))


def words_in(ids):
    return {one - FIRST_NUMBER for one in ids.flatten().tolist() if one >= FIRST_NUMBER}


class Probe(pl.LightningModule, streamed_data.Model):
    def __init__(self, lr=0.0, learning_rate=0.0, weight_decay=0.0, **_):
        super().__init__()
        self.layer, self.batches, self.rates = torch.nn.Linear(1, 1), [], (lr, learning_rate)
        self.weight_decay = weight_decay

    def training_step(self, batch, _):
        self.batches.append(batch["input_ids"])
        return 100 * self.layer(torch.ones(1)).sum()

    def configure_optimizers(self):
        pairs = zip(self.parameters(), self.rates, strict=True)
        groups = [{"params": [one], "lr": rate} for one, rate in pairs]
        return torch.optim.SGD(groups, weight_decay=self.weight_decay)

    def on_train_batch_end(self, *_):
        self.norm = torch.cat([one.grad.flatten() for one in self.parameters()]).norm().item()
        self.trainer.should_stop = len(self.batches) >= 6

    def on_train_end(self):
        self.trainer.save_checkpoint("site/checkpoints/last.ckpt")


PROBE = [f"task.module._target_={__name__}.Probe", *typed(dict.fromkeys(MODULE, 0.01))]
PROBE += ["task.data.sequence_length=16"]


def trained(run, values):
    """Return the module after six more batches of the site's learner."""
    seen = []
    watch = pl.callbacks.LambdaCallback(on_train_start=lambda *both: seen.append(both))
    train(values, "a", run.parent / "site", ADDRESS, callbacks=[watch])
    return seen[0][1]


@ALL_WAYS
def test_prepared_data_the_trainer_and_an_own_module(run, way, running, caplog):
    for word in ("old", "new"):
        write_corpus(run.parent / word, word)
    small = [*PROBE, "task.data.num_shards=2"]
    shards = build_data(resolved(*small, "task.data.source=folder", "task.data.path=old"))
    old = {"task.data.source": "shards", "task.data.path": shards.data.prepare()}
    file = write_run(run, ["a"], *small, *typed(old))["a"]
    trained(run, file.settings)
    values = changed(run, file, way, TEXT | TRAINER | MODULE)
    module = trained(run, values)
    assert all(b"new" in bytes(one.tolist()) for one in torch.cat(module.batches))
    whole = torch.cat(
        [one["input_ids"] for one in islice(build_data(values).train_dataloader(), 30)]
    )
    assert module.batches[0].equal(whole[:3])
    assert "the data has changed since the checkpoint" in caplog.text
    assert module.trainer.train_dataloader.num_workers == 1
    assert module.trainer.global_step == 6 + 3 and module.norm == pytest.approx(0.25)
    groups = module.trainer.optimizers[0].param_groups
    assert [(one["lr"], one["weight_decay"]) for one in groups] == [(0.5, 0.1), (0.25, 0.1)]
    (row,) = running.events("settings_taken")
    assert (row["step"], row["keys"]) == (6, sorted(TEXT | TRAINER | MODULE))


@ALL_WAYS
def test_streamed_data(run, way, running):
    for word, field in ((6, "text"), (7, "body"), (8, "body")):
        write_texts(run.parent / f"{word}.jsonl", [f"{word} " * 20] * 50, field)
    old = {"task.data.train": "6.jsonl"}
    file = write_run(run, ["a"], "task=causal_lm", *PROBE, *typed(old))["a"]
    trained(run, file.settings)
    module = trained(run, changed(run, file, way, STREAM))
    assert words_in(torch.cat(module.batches)) == {7} and module.batches[0].shape == (3, 8)
    assert module.trainer.train_dataloader.num_workers == 1
    assert words_in(next(iter(module.trainer.datamodule.val_dataloader()))["input_ids"]) == {8}


@ALL_WAYS
def test_text_that_is_mixed_with_images(run, way):
    put(run.parent / "a.tar", tar_of(map(pair, range(40))))
    write_texts(run.parent / "7.jsonl", ["7 " * 20] * 50)
    old = {"train": "a.tar", "text": "6.jsonl", "text_batch_size": 1, "num_workers": 0}
    file = write_run(run, ["a"], "task=vlm", *typed(old, "task.data."))["a"]
    data = attached(build_data(changed(run, file, way, MIXED_IN)), run)
    assert words_in(streamed_data.train(data, 1)[0]["text_ids"]) == {7}


@pytest.mark.parametrize("way", OWN_WAYS)
def test_the_ranks(run, way, monkeypatch):
    monkeypatch.setattr(pl.Trainer, "fit", fit := create_autospec(pl.Trainer.fit))
    values = runner_of(run, way, RANKS)._updates.write_current()
    train(values, "a", run.parent / "site", ADDRESS, callbacks=[])
    trainer = fit.call_args.args[0]
    assert (trainer.num_devices, trainer.strategy.inner_name) == (2, "DDPStrategy")


@ALL_WAYS
def test_the_arguments_of_a_script(run, way, running, monkeypatch):
    script = ("task=script", f"task.script={__file__}", "task.arguments=[rate,1]")
    file = write_run(run, ["a"], *script)["a"]
    for values in (file.settings, changed(run, file, way, ARGUMENTS)):
        command, environment = learner_command(read_struct(Experiment, values), run / "config.yaml")
        monkeypatch.setattr(sys, "argv", command[-3:])
        os.environ.update(environment)
        learner = Learner(net := Net(), torch.optim.SGD(net.parameters()), syncer=ADDRESS)
        learner.start()
        learner.leave()
    assert sys.argv == [__file__, "rate", "2"]
    assert [row["keys"] for row in running.events("settings_taken")] == [[*ARGUMENTS]]


@pytest.mark.parametrize("way", OWN_WAYS)
def test_the_way_to_the_syncer_and_the_share_of_the_data(run, way):
    runner = runner_of(run, way, ROUTE)
    environment = runner.site.environment(runner.site.file.experiment)
    assert str(locate(environment["DD_SYNCER"])) == ROUTE["address"]
    assert environment["DD_PROXY"] == ROUTE["proxy"]
    assert data_share(runner._updates.write_current(), "a", 0, 2) == (0, 1)


@pytest.mark.parametrize("way", OWN_WAYS)
@pytest.mark.parametrize("engine", ENGINES)
def test_the_scheduler_of_a_site(run, way, engine, monkeypatch):
    scheduler = Mock(states=dict)
    monkeypatch.setattr("dd_lightning.launch.sites.scheduler_job.engine_of", lambda *_: scheduler)
    runner = runner_of(run, way, {f"{engine}.nodes": 3, "setup": "activate"})
    SchedulerJob(runner.site, Mock()).run(runner._updates.experiment)
    launcher = scheduler.submit.call_args.args[0].launcher
    assert (launcher.name, launcher.learner, launcher.setup) == (engine, {"nodes": 3}, "activate")


def test_the_launcher_logs_in_to_the_new_host(run, monkeypatch):
    monkeypatch.setattr("dd_lightning.launch.sites.ssh_client.Child", child := Mock())
    write_run(run, {"a": {"ssh": "old.invalid", "workdir": "/old"}, "b": {}})
    settings = resume(run, *typed(SSH, "launcher.sites.a."), *typed(HOME))
    write_addresses(run, [ADDRESS])
    HomePlace(settings, run, print)._invite(ATTACH)
    command, (script,) = child.call_args.args[1], child.return_value.tell.call_args.args
    assert (command[0], command[-2]) == ("other-ssh", "new.invalid") and "-R" in command
    assert "/new/place" in script and "activate_new" in script
    assert SiteFile.read(site_path(run, "b")).address == HOME["launcher.address"]


def test_a_further_syncer_moves_to_another_machine(run):
    write_run(run, ["a"], "syncers=2", "launcher.other_syncers=['tcp://old.example:7']")
    settings = resume(run, *typed(OTHER_SYNCERS))
    assert write_site_file(run, settings.values, "a").address.endswith(",tcp://new.example:7")


def test_the_syncer_and_the_evaluator(run):
    write_run(run, ["a"])
    resume(run, *typed(SYNCER))
    settings = resume(run)  # a later start reads them from the run's folder
    words = syncer_arguments(settings, run, 0, resume=True)
    assert {"--mirror=copies", "--metrics=127.0.0.1:9100", "tcp://localhost:0"} <= {*words}
    assert settings.experiment.evaluator_accelerator == "cpu"


def test_the_jobs_of_a_cluster(run, monkeypatch):
    write_configs(first := check_settings(resolved("launcher=slurm")), run)
    options = {name: number for number, name in enumerate(JOB_OPTIONS, 1)}
    settings = resume(run, *typed(JOBS), *typed(options, "launcher.learner."))
    before, scripts = (scripts_of(run, one.values) for one in (first, settings))
    assert options.items() <= scripts.options("learner").items()
    assert scripts.options("syncer")["time"] == 77 and " 17 1.5" in scripts.learner()
    assert scripts.options("syncer")["mem"] != before.options("syncer").get("mem")
    assert load_config(run / "syncer.yaml", []).timeouts.queue_s == 9999
    for name in ("engine_of", "submit_run", "watch_run", "_is_worker", "View"):
        monkeypatch.setattr(launch, name, Mock())
    launch._execute(settings, run)
    assert launch.watch_run.call_args.args[-1] is False


def test_the_frozen_weights_of_a_job(run):
    first = check_settings(resolved("launcher=slurm", "launcher.parameters=1000"))
    write_configs(first, run)
    both = (first, resume(run, *typed(FROZEN)))
    before, after = (scripts_of(run, one.values).options("learner") for one in both)
    assert after["mem"] != before.get("mem")
