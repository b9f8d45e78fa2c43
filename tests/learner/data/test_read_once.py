"""Drawn scripts in drawn fleets read their data once. The judge counts the samples of each step.

The learners and a real syncer run in virtual time. Without a failure no sample comes twice before
all have come once, except for the leases that slower learners hold when a pass ends.
"""

from __future__ import annotations

import collections
import contextlib
import itertools
import math
import random
import threading
from dataclasses import dataclass
from functools import partial

import lightning.pytorch as pl
import numpy as np
import pytest
import torch
import webdataset as wds
from lightning.fabric import Fabric
from torch.optim.lr_scheduler import LambdaLR, OneCycleLR
from torch.utils.data import DataLoader, IterableDataset, Subset, WeightedRandomSampler

from dd_lightning.errors import SettingError
from dd_lightning.experiment.settings.network import WanProfile
from dd_lightning.lab.simulate.learner import ADDRESS, VirtualComm
from dd_lightning.lab.simulate.network import VirtualNetwork
from dd_lightning.lab.simulate.processes import VirtualDisk, VirtualSyncer
from dd_lightning.lab.simulate.time import Actor, VirtualTime
from dd_lightning.learner.learner import Learner
from dd_lightning.learner.loops.fabric import FabricStrategy
from dd_lightning.learner.strategy import DecoupledDiLoCoStrategy
from dd_lightning.protocol.config import AUTO, SyncerConfig
from dd_lightning.records import read_tape
from dd_lightning.records.summary import summarize
from dd_lightning.syncer.settings import SyncerSettings
from dd_lightning.tasks.streaming import TextStreamDataModule
from tests.compatibility.streams import Reader
from tests.trainers import QUIET

pytestmark = [
    pytest.mark.integration,
    pytest.mark.virtual,
    pytest.mark.filterwarnings("ignore::UserWarning", "ignore::ResourceWarning"),
    pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning"),
]
SAMPLES, STEPS, STEP_S, MOST_S = 2400, 110, 0.1, 300.0
IN_A_SHARD = 20
ROWS = [{"row": row} for row in range(SAMPLES)]


class Buckets:
    """A batch sampler that shuffles with the global random numbers, and batches like samples."""

    def __len__(self):
        return SAMPLES // 8

    def __iter__(self):
        rows = sorted(torch.randperm(SAMPLES).tolist(), key=lambda row: row % 3)
        batches = [rows[at : at + 8] for at in range(0, SAMPLES, 8)]
        return iter(random.sample(batches, len(batches)))


class Stream(IterableDataset):
    def __init__(self, rows):
        self.rows = rows

    def __iter__(self):
        return iter(self.rows)


class Buffered(Stream):
    """Shuffles within a window, by the learner's own random numbers."""

    def __iter__(self):
        for at in range(0, len(self.rows), 32):
            window = self.rows[at : at + 32]
            yield from random.sample(window, len(window))


def row_of(sample):
    return {"row": int(sample["__key__"])}


def data_of(kind, site, size, workers, shards):
    if kind == "bucketed":
        return DataLoader(ROWS, batch_sampler=Buckets(), num_workers=workers)
    if kind == "webdataset":
        stream = wds.WebDataset(shards, shardshuffle=100, nodesplitter=wds.split_by_node)
        return DataLoader(stream.map(row_of), size, num_workers=workers)
    if kind == "own streams":
        return DataLoader(Stream([{"row": SAMPLES * site + at} for at in range(SAMPLES)]), size)
    if kind == "same stream":
        return DataLoader(Stream(ROWS), size)
    if kind == "buffered stream":
        return DataLoader(Buffered(ROWS), size)
    if kind == "own data":
        return DataLoader([{"row": SAMPLES * site + at} for at in range(SAMPLES)], size, True)
    if kind == "weighted":
        sampler = WeightedRandomSampler([1 + row % 3 for row in range(SAMPLES)], SAMPLES, False)
        return DataLoader(ROWS, size, sampler=sampler, num_workers=workers)
    if kind == "combined":  # under DDP the two stay aligned
        labels = [{"row": -row} for row in range(SAMPLES)]
        return [DataLoader(ROWS, size), DataLoader(labels, size)]
    return DataLoader(ROWS, size, shuffle=kind == "shuffled", num_workers=workers)


class Net(torch.nn.Module):
    def __init__(self, machine):
        super().__init__()
        self.layer = torch.nn.Linear(1, 2)
        self.step = machine.step

    def forward(self, row):
        self.step(row.tolist())
        return {"loss": self.layer(row.sin()[:, None]).square().mean()}


def inputs_of(batch):
    if isinstance(batch, dict):
        return {"row": batch["row"]}
    assert batch[0]["row"].equal(-batch[1]["row"])
    return batch[0]


def epochs_of(loaders, count):
    for _ in range(count or 1000):
        yield from zip(*loaders, strict=True) if len(loaders) > 1 else loaders[0]


def plain(net, loaders, options, steps, epochs):
    optimizer = torch.optim.AdamW(net.parameters())
    with Learner(net, optimizer, max_steps=steps, **options) as learner:
        for batch in epochs_of([learner.prepare(loader) for loader in loaders], epochs):
            net(**inputs_of(batch))["loss"].backward()
            optimizer.step()
            learner.step(8)
            if learner.done:
                break


def fabric(net, loaders, options, steps, epochs):
    strategy = FabricStrategy(max_steps=steps, package="lightning.fabric", **options)
    fabric = Fabric(accelerator="cpu", devices=1, strategy=strategy)
    net, optimizer = fabric.setup(net, torch.optim.AdamW(net.parameters()))
    for batch in epochs_of([fabric.setup_dataloaders(loader) for loader in loaders], epochs):
        fabric.backward(net(**inputs_of(batch))["loss"])
        optimizer.step()
        if strategy.learner.done:
            break
    strategy.learner.end()


def trainer(net, loaders, options, steps, epochs, reload=None, **settings):
    class Module(pl.LightningModule):
        def training_step(self, batch, _):
            return None if self.trainer.strategy.is_idle else self.net(**inputs_of(batch))

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters())

    module = Module()
    module.net = net
    length = {"max_steps": steps or -1, "max_epochs": epochs} | settings
    if reload:
        Module.train_dataloader = lambda _: reload()
        length["reload_dataloaders_every_n_epochs"] = 1
        loaders = [None]
    fitter = pl.Trainer(**QUIET | length, strategy=DecoupledDiLoCoStrategy(**options))
    fitter.fit(module, loaders if len(loaders) > 1 else loaders[0])


def hugging_face(net, loaders, options, steps, epochs):
    import transformers

    from dd_lightning.learner.loops.huggingface import DecoupledDiLoCoCallback

    settings = transformers.TrainingArguments(
        "out",
        per_device_train_batch_size=loaders[0].batch_size,
        max_steps=steps or -1,
        num_train_epochs=epochs or 1,
        **{"report_to": [], "disable_tqdm": True, "use_cpu": True, "save_strategy": "no"},
    )
    callbacks = [DecoupledDiLoCoCallback(**options)]
    transformers.Trainer(
        net, settings, train_dataset=loaders[0].dataset, callbacks=callbacks
    ).train()


@dataclass(frozen=True)
class Story:
    loop: object
    kind: str
    sites: tuple = ((1, 8), (1, 8))  # the slowness and the batch size of each
    workers: int = 0
    is_joined: bool = False  # by a last site that was not planned
    failure: str = ""
    steps: int | None = STEPS
    epochs: int | None = None
    data: str = "auto"

    @classmethod
    def draw(cls, rng, loop, kind):
        sites = ((1, 8), *((rng.choice([1, 2, 4]), rng.choice([4, 8])) for _ in range(2)))
        failure = rng.choice(["", "", "kill", "crash"])
        # A forked worker would keep the lock of the killed syncer, which is a thread here.
        workers = 0 if failure == "crash" else rng.choice([0, 0, 2])
        return cls(loop, kind, sites, workers, rng.random() < 0.5, failure)


class Machine:
    """One process of a learner, whose disk is lost with it."""

    def __init__(self, run, site):
        self.run, self.site, self.now = run, site, run.time.clock
        self._joins = itertools.count()
        self.actor = Actor(f"learner {site}", self._train, run.time)
        run.machines.append(self)
        self.actor.start()

    def _train(self):
        run, story = self.run, self.run.story
        run.current.machine = self
        torch.manual_seed(0)
        data = data_of(story.kind, self.site, story.sites[self.site][1], story.workers, run.shards)
        options = {"syncer": ADDRESS, "learner": self.site, "data": story.data}
        loaders = data if isinstance(data, list) else [data]
        story.loop(Net(self), loaders, options, story.steps, story.epochs)

    def incarnation(self):
        return f"process {self.run.machines.index(self)}.{next(self._joins)}"

    def make_comm(self, link, tensors):
        self.comm = VirtualComm(link, tensors, self.run.network, self.actor, self.site)
        return self.comm

    def step(self, rows):
        run = self.run
        self.actor.work(STEP_S * run.story.sites[self.site][0])
        if run.story.failure == "kill" and self is run.machines[0] and self.now() > 4:
            self.comm.drop()
            run.time.at(self.now() + 1, lambda: Machine(run, self.site))
            self.actor.die()
        run.trained += rows


class Run:
    def __init__(self, story, folder, shards, monkeypatch):
        self.story, self.folder, self.shards = story, folder, shards
        self.time, self.machines, self.current = VirtualTime(), [], threading.local()
        self.trained = []
        local = {"name": "none", "regions": ["local"], "syncer_region": "local", "links": {}}
        self.network = VirtualNetwork(self.time, WanProfile.from_config(local), 0)
        monkeypatch.chdir(folder)
        for home in ("exchange.joining", "data.slots"):
            runtime = f"dd_lightning.learner.{home}.SocketRuntime"
            monkeypatch.setattr(runtime, lambda _: self.current.machine)
        for home in ("fabric", "huggingface")[: 1 + (story.loop is hugging_face)]:
            monkeypatch.setattr(
                f"dd_lightning.learner.loops.{home}.at_end_of_script", lambda _: None
            )
        self._start_syncer(1)
        for site in range(len(story.sites)):
            is_late = story.is_joined and site == len(story.sites) - 1
            self.time.at(2.0 * is_late, lambda site=site: Machine(self, site))
        if story.failure == "crash":
            self.time.at(4, self.syncer.kill)
            self.time.at(5, lambda: self._start_syncer(2))
        try:
            self.time.play(MOST_S, self._is_over)
        finally:
            for process in (*(machine.actor for machine in self.machines), self.syncer):
                process.kill()
        for error in self._errors():
            raise error
        assert self.syncer.exit_code() == 0

    def _errors(self):
        processes = (self.syncer, *(machine.actor for machine in self.machines))
        return [process.error for process in processes if process.error]

    def _is_over(self):
        have_ended = self.time.now > 5 and all(machine.actor.ended for machine in self.machines)
        return self._errors() or (have_ended and self.syncer.ended)

    def _start_syncer(self, life):
        planned = len(self.story.sites) - self.story.is_joined
        config = SyncerConfig.load({"learners": planned, "algorithm": {"preset": AUTO}})
        settings = SyncerSettings("virtual", self.folder / "run", life > 1, config)
        self.syncer = VirtualSyncer(settings, life, self.network, VirtualDisk())

    @property
    def repeats(self):
        return len(self.trained) - len(set(self.trained))


@pytest.fixture(scope="module")
def shards(tmp_path_factory):
    folder = tmp_path_factory.mktemp("shards")
    for first in range(0, SAMPLES, IN_A_SHARD):
        with wds.TarWriter(f"{folder}/{first:04}.tar") as writer:
            for row in range(first, first + IN_A_SHARD):
                writer.write({"__key__": str(row), "txt": ""})
    return sorted(map(str, folder.iterdir()))


@pytest.fixture
def play(tmp_path, shards, monkeypatch):
    return lambda story: Run(story, tmp_path, shards, monkeypatch)


KINDS = ("ordered", "shuffled", "weighted", "bucketed", "combined", "webdataset", "own streams")
SCRIPTS = [*itertools.product([plain, fabric, trainer], KINDS), (hugging_face, "shuffled")]
LOOPS = [plain, fabric, trainer, pytest.param(hugging_face, marks=pytest.mark.slow)]


@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(seed, marks=[pytest.mark.slow] * (seed >= len(SCRIPTS) - 1 or seed % 2))
        for seed in range(3 * len(SCRIPTS))
    ],
)
def test_a_run_that_is_shorter_than_a_pass_repeats_nothing(play, seed):
    story = Story.draw(random.Random(seed), *SCRIPTS[seed % len(SCRIPTS)])
    story = Story(
        **vars(story) | {"steps": int(0.85 * SAMPLES / sum(8 / slow for slow, _ in story.sites))}
    )
    run = play(story)
    assert len(run.trained) > SAMPLES / 2, story
    # A kill repeats its last batch. While the syncer is away, each site may go one second beyond
    # its lease, into places that the restarted syncer deals again.
    bound = {"": 0, "kill": 8, "crash": len(story.sites) * 8 / STEP_S}[story.failure]
    assert run.repeats <= bound, story


@pytest.mark.parametrize("failure", ["", "kill", "crash"])
@pytest.mark.parametrize("kind", ["ordered", "shuffled", "webdataset"])
@pytest.mark.slow
def test_all_samples_come_equally_often_at_unequal_speeds(play, kind, failure):
    run = play(Story(plain, kind, ((1, 8), (4, 8), (4, 4)), failure=failure, steps=330))
    counts = collections.Counter(run.trained)
    assert 1.3 * SAMPLES < len(run.trained) < 1.8 * SAMPLES
    # A killed reader of shards leaves the one that it had opened.
    assert SAMPLES - len(counts) <= IN_A_SHARD * (kind == "webdataset" and failure == "kill")
    assert sum(count > 2 for count in counts.values()) <= (3 * 8 / STEP_S if failure else 0)
    (data,) = summarize(read_tape(run.folder / "run" / "tape.jsonl"))["data_sets"]
    assert data["read"] / data["size"] == pytest.approx(len(run.trained) / SAMPLES, abs=0.05)


@pytest.mark.parametrize("kind", ["ordered", "shuffled"])
@pytest.mark.parametrize("loop", LOOPS)
def test_an_epoch_reads_every_sample_once(play, loop, kind):
    """A Trainer's epoch is on the run's clock, so its learners must keep pace to read it all."""
    second = (1, 24) if loop in (trainer, hugging_face) else (3, 50)
    run = play(Story(loop, kind, ((1, 24), second), steps=None, epochs=1))
    assert sorted(run.trained) == list(range(SAMPLES))


def test_a_slow_trainer_ends_its_epoch_with_the_others_and_repeats_nothing(play):
    run = play(Story(trainer, "shuffled", ((1, 24), (3, 24)), steps=None, epochs=1))
    assert not run.repeats and 0.6 * SAMPLES < len(run.trained) < 0.8 * SAMPLES


def test_a_mean_over_the_training_loader_is_that_of_plain_pytorch(play):
    means, lengths = [], set()

    def evaluating(net, loaders, options, steps, epochs):
        optimizer = torch.optim.AdamW(net.parameters())
        with Learner(net, optimizer, **options) as learner:
            loader = learner.prepare(loaders[0])
            for number, batch in enumerate(loader):
                net(**batch)["loss"].backward()
                optimizer.step()
                learner.step(8)
                with torch.no_grad():
                    lengths.add(len(loader))  # as the schedule of an EMA reads it
                    if number == 20:
                        means.append(sum(one["row"].sum().item() for one in loader) / len(loader))

    run = play(Story(evaluating, "shuffled", ((1, 24), (3, 24)), steps=None))
    assert means == [sum(range(SAMPLES)) / (SAMPLES // 24)] * 2
    assert lengths == {SAMPLES // 48} and sorted(run.trained) == list(range(SAMPLES))


@pytest.mark.parametrize("begins", ["inside", "outside", "outside, after a validation"])
def test_batches_that_are_fetched_without_gradients_are_dealt_or_refused(play, begins):
    @torch.no_grad()
    def encoded(batches):
        yield from batches

    def distilling(net, loaders, options, steps, epochs):
        optimizer = torch.optim.AdamW(net.parameters())
        with Learner(net, optimizer, **options) as learner:
            loader = learner.prepare(loaders[0])
            validation = encoded(loader)
            if "validation" in begins:
                next(validation)
            for batch in encoded(loader if begins == "inside" else iter(loader)):
                net(**batch)["loss"].backward()
                optimizer.step()
                learner.step(8)

    story = Story(distilling, "ordered", ((1, 50), (3, 50)), steps=None)
    if begins == "inside":
        with pytest.raises(SettingError, match=r"Call `iter\(loader\)` outside"):
            play(story)
    else:
        assert sorted(play(story).trained) == list(range(SAMPLES))


def test_a_data_set_that_each_epoch_draws_anew_is_drawn_alike(play):
    def reload():
        return DataLoader(Subset(ROWS, torch.randperm(SAMPLES)[:480].tolist()), 24, shuffle=True)

    run = play(Story(partial(trainer, reload=reload), "shuffled", steps=None, epochs=3))
    epochs = [run.trained[at : at + 480] for at in range(0, len(run.trained), 480)]
    assert [len(set(rows)) for rows in epochs] == [480] * 3
    assert set(epochs[1]) != set(epochs[2])


def test_epochs_stay_whole_where_ddp_would_keep_them_so(play):
    loop = partial(trainer, use_distributed_sampler=False)
    run = play(Story(loop, "own data", ((1, 24), (1, 24)), steps=None, epochs=1))
    assert sorted(run.trained) == list(range(2 * SAMPLES))


def test_a_site_with_its_own_data_reads_all_of_it(play):
    run = play(Story(trainer, "own data", ((1, 24), (1, 24)), steps=100))
    assert sorted(run.trained) == list(range(2 * SAMPLES))


@pytest.mark.parametrize(
    ("story", "option"),
    [
        (Story(trainer, "own data", steps=None, epochs=1), 'data="seed"'),
        (Story(plain, "own data", steps=None, epochs=1), 'data="seed"'),
        (Story(trainer, "shuffled", steps=300, epochs=1), 'data="seed"'),
        (Story(trainer, "same stream"), 'data="shard"'),
        (Story(fabric, "same stream"), 'data="shard"'),
    ],
)
def test_what_would_train_wrongly_is_refused_with_an_option_that_works(
    play, story, option, tmp_path
):
    with pytest.raises(SettingError, match=option):
        play(story)
    (tmp_path / "run").rename(tmp_path / "refused")
    run = play(Story(**vars(story) | {"data": option[6:-1]}))
    assert len(set(run.trained)) >= 0.7 * SAMPLES
    assert story.kind == "shuffled" or not run.repeats


def one_cycle(kind, rates, is_by_hand):
    """Return a loop by epochs whose schedule has the steps of its loader, as the script sees it."""

    def schedule(net, loader, epochs, optimizer=None):
        optimizer = optimizer or torch.optim.SGD(net.parameters())
        optimizer.register_step_pre_hook(lambda *_: rates.append(optimizer.param_groups[0]["lr"]))
        steps = epochs * len(loader)
        if is_by_hand:
            return optimizer, LambdaLR(optimizer, lambda step: 1 + math.cos(math.pi * step / steps))
        return optimizer, OneCycleLR(optimizer, 0.01, steps)

    def own_loop(net, loaders, options, _, epochs):
        optimizer, scheduler = schedule(net, loaders[0], epochs)
        shown = scheduler if kind == "plain" else None
        with Learner(net, optimizer, scheduler=shown, **options) as learner:
            for batch in epochs_of([learner.prepare(loaders[0])], epochs):
                net(**batch)["loss"].backward()
                optimizer.step()
                scheduler.step()
                learner.step(8)

    def made_later(net, loaders, options, _, epochs):
        """It has counted the steps before the loader is prepared, and makes the scheduler after."""
        optimizer = torch.optim.SGD(net.parameters())
        counted = range(len(loaders[0]))
        with Learner(net, optimizer, **options) as learner:
            loader = learner.prepare(loaders[0])
            _, scheduler = schedule(net, counted, epochs, optimizer)
            assert len(loader) == len(counted)
            for batch in epochs_of([loader], epochs):
                net(**batch)["loss"].backward()
                optimizer.step()
                scheduler.step()
                learner.step(8)

    def with_fabric(net, loaders, options, _, epochs):
        optimizer, scheduler = schedule(net, loaders[0], epochs)
        strategy = FabricStrategy(package="lightning.fabric", **options)
        fabric = Fabric(accelerator="cpu", devices=1, strategy=strategy)
        net, optimizer = fabric.setup(net, optimizer)
        with contextlib.ExitStack() as script:
            script.push(lambda _, error, __: strategy.learner.end(error))
            for batch in epochs_of([fabric.setup_dataloaders(loaders[0])], epochs):
                fabric.backward(net(**batch)["loss"])
                optimizer.step()
                scheduler.step()

    def with_trainer(net, loaders, options, _, epochs):
        optimizer, scheduler = schedule(net, loaders[0], epochs)

        class Module(pl.LightningModule):
            def training_step(self, batch, _):
                return self.net(**batch)

            def configure_optimizers(self):
                return [optimizer], [{"scheduler": scheduler, "interval": "step"}]

        module = Module()
        module.net = net
        strategy = DecoupledDiLoCoStrategy(**options)
        pl.Trainer(**QUIET | {"max_epochs": epochs}, strategy=strategy).fit(module, loaders[0])

    loops = {"fabric": with_fabric, "trainer": with_trainer, "made later": made_later}
    return loops.get(kind, own_loop)


@pytest.mark.parametrize("is_by_hand", [False, True])
@pytest.mark.parametrize("kind", ["plain", "not shown", "made later", "fabric", "trainer"])
def test_a_schedule_that_counts_whole_epochs_is_refused_or_reaches_its_end(
    play, tmp_path, kind, is_by_hand
):
    rates = []
    loop = one_cycle(kind, rates, is_by_hand)
    story = Story(loop, "shuffled", ((1, 40), (1, 40)), steps=None, epochs=1)
    if kind == "trainer":
        with pytest.raises(SettingError, match=r'LR\) lasts.*data="seed"'):
            play(story)
        (tmp_path / "run").rename(tmp_path / "refused")
        story = Story(**vars(story) | {"data": "seed"})
    play(story)
    assert rates[-1] < 0.01 * max(rates)


@pytest.mark.parametrize("loop", [trainer, plain])
def test_one_stream_behind_shuffle_buffers_is_refused(play, loop):
    with pytest.raises(SettingError, match="train on the same samples"):
        play(Story(loop, "buffered stream"))


def streaming_task(net, loaders, options, steps, epochs):
    """A built-in data module, whose documents are their numbers."""

    class Module(Reader):
        vocab_size = SAMPLES + 1

        def training_step(self, batch, _):
            return self.net(batch["input_ids"].flatten())

        def configure_optimizers(self):
            return torch.optim.AdamW(self.net.parameters())

    module = Module()
    module.net = net
    share = {"data_slot": options["learner"], "num_data_slots": 3}
    data = TextStreamDataModule(
        "tokens", validation=False, sequence_length=4, batch_size=2, token_dtype="uint16", **share
    )
    strategy = DecoupledDiLoCoStrategy(**options | {"data": "none"})
    pl.Trainer(**QUIET, strategy=strategy, max_steps=steps, limit_val_batches=0).fit(module, data)


@pytest.mark.parametrize("failure", ["", "kill"])
def test_a_fast_site_of_a_streaming_task_reads_the_pieces_of_slow_ones(play, tmp_path, failure):
    (tmp_path / "tokens").mkdir()
    for first in range(0, SAMPLES, 12):
        np.arange(first, first + 12, dtype="uint16").tofile(tmp_path / f"tokens/{first}.bin")
    sites = ((1, 8), (4, 8), (4, 8))
    run = play(Story(streaming_task, "ordered", sites, steps=150, failure=failure))
    assert len(run.trained) > 0.7 * SAMPLES  # the first site has read one and a half shares
    assert run.repeats <= 8 * bool(failure)
