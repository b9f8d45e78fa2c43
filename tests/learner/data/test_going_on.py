"""Where a restarted learner's data goes on, for the loaders and habits that scripts have."""

import copy
import itertools
import pickle
import random

import lightning.pytorch as pl
import pytest
import torch
from torch.utils.data import DataLoader, IterableDataset, WeightedRandomSampler

from dd_lightning.learner.data import fingerprint
from dd_lightning.learner.errors import CheckpointRefused
from dd_lightning.learner.learner import Learner
from dd_lightning.learner.strategy import DecoupledDiLoCoStrategy
from dd_lightning.protocol.config import SyncerConfig
from tests.memory_syncer import memory_syncers
from tests.support.loops import ADDRESS
from tests.support.preempted_site import wait_for_report
from tests.trainers import QUIET, WAIT_S, as_new_process

pytestmark = [
    pytest.mark.integration,
    pytest.mark.patient,
    pytest.mark.filterwarnings("ignore:this learner begins with an empty inner optimizer"),
    pytest.mark.filterwarnings("ignore:.* exists and is not empty|.*no last checkpoint"),
]
BATCHES, SIZE = 10, 4
RATE, DECAY = 0.01, 0.97
ROWS = range(BATCHES * SIZE)


class Killed(Exception):
    pass


@pytest.fixture
def new_run(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    timeouts = {"stay": WAIT_S, "rejoin": WAIT_S}
    algorithm = {"preset": "auto", "min_learners": 1, "quorum": 1}
    config = SyncerConfig.load({"learners": 2, "algorithm": algorithm, "timeouts": timeouts})
    numbers = itertools.count()
    with memory_syncers(monkeypatch) as start:
        yield lambda: start(config, run_id=f"run{next(numbers)}")


def be_killed(learner):
    """End the training once the syncer has heard of its last step."""
    wait_for_report(learner)
    raise Killed


def warnings_of(run):
    return {row["text"] for row in run.events("warning") if "begins again" in row["text"]}


# ------------------------------------------------------------------ a plain loop


def cycle(loader):
    while True:
        yield from loader


def train(make_loader, steps, disk=None, saves_at=None, read=cycle, noise=False, **options):
    """Run one process of a script, and return its batches."""
    as_new_process()
    torch.manual_seed(0)
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.AdamW(model.parameters())
    learner = Learner(model, optimizer, syncer=ADDRESS, learner="tokyo", **options)
    if disk:
        optimizer.load_state_dict(copy.deepcopy(disk["optimizer"]))
        learner.load_state_dict(disk["learner"])
    batches = []
    with pytest.raises(Killed), learner:
        for batch in read(learner.prepare(make_loader())):
            batches.append(batch.tolist())
            model(torch.rand(1) if noise else torch.ones(1)).backward()
            optimizer.step()
            learner.step(SIZE)
            if len(batches) == saves_at:
                saved = {"learner": learner.state_dict(), "optimizer": optimizer.state_dict()}
                disk.update(copy.deepcopy(saved))
            if len(batches) == steps:
                be_killed(learner)
    return batches


class Counting:
    """A sampler that counts its own passes, and may be told where to begin the first."""

    def __init__(self, first=0):
        self.passes = 0
        self.first = first

    def __len__(self):
        return len(ROWS)

    def __iter__(self):
        self.passes += 1
        first, self.first = self.first, 0
        yield from random.Random(self.passes).sample(ROWS, len(ROWS))[first:]


def seeded():
    return torch.Generator().manual_seed(5)


LOADERS = {
    "in order": lambda: DataLoader(ROWS, SIZE),
    "shuffled": lambda: DataLoader(ROWS, SIZE, shuffle=True),
    "generator": lambda: DataLoader(ROWS, SIZE, shuffle=True, generator=seeded()),
    "weighted": lambda: DataLoader(ROWS, SIZE, sampler=WeightedRandomSampler([1] * 40, 40)),
    "own sampler": lambda: DataLoader(ROWS, SIZE, sampler=Counting()),
    "no batches": lambda: DataLoader(torch.arange(40).view(-1, SIZE), None, shuffle=True),
}


@pytest.mark.parametrize("saves_at", [None, 7, 20, 23], ids="saves at {}".format)
@pytest.mark.parametrize("kind", LOADERS)
def test_a_loader_goes_on_as_if_it_had_not_been_interrupted(new_run, kind, saves_at):
    new_run()
    twin = train(LOADERS[kind], 45)
    run = new_run()
    disk = {}
    batches = train(LOADERS[kind], 23, disk, saves_at) + train(LOADERS[kind], 22, disk)
    assert batches == twin
    assert not warnings_of(run)


@pytest.mark.parametrize("options", [{"max_steps": 999}, {"data": "none"}], ids=["dealt", "none"])
@pytest.mark.parametrize(("killed_at", "goes_on_at"), [(30, 0), (70, 70), (170, 0)])
def test_an_ordered_loader_is_counted_rightly_unless_a_long_first_pass_is_cut(
    new_run, options, killed_at, goes_on_at
):
    def loader():
        return DataLoader(range(100), 1)

    run = new_run()
    train(loader, killed_at, **options)
    after = train(loader, 120, **options)
    assert after == [[at % 100] for at in range(goes_on_at, goes_on_at + 120)]
    notes = [row["text"] for row in run.events("note") if "`enumerate`" in row["text"]]
    assert len(notes) == bool(goes_on_at)


@pytest.mark.parametrize("kind", LOADERS)
def test_the_first_learner_draws_what_a_plain_script_does(new_run, kind):
    torch.manual_seed(0)
    torch.nn.Linear(1, 1)
    expected = []
    for batch in itertools.islice(cycle(LOADERS[kind]()), 25):
        expected.append(batch.tolist())
        torch.rand(1)
    new_run()
    options = {"own_randomness": False, "own_order": False}
    assert train(LOADERS[kind], 25, noise=True, **options) == expected


@pytest.mark.parametrize("saves_at", [13, 20])
def test_a_loader_that_is_left_alone_keeps_the_order_of_its_pass(new_run, saves_at):
    new_run()
    options = {"noise": True, "data": "none"}
    twin = train(LOADERS["shuffled"], (saves_at // BATCHES + 1) * BATCHES, **options)
    new_run()
    disk = {}
    batches = train(LOADERS["shuffled"], saves_at, disk, saves_at, **options)
    assert batches + train(LOADERS["shuffled"], len(twin) - saves_at, disk, **options) == twin


def test_skipped_samples_are_not_loaded(new_run):
    class Logged:
        def __len__(self):
            return len(ROWS)

        def __getitem__(self, index):
            loaded.append(index)
            return index

    loaded = []
    new_run()
    train(lambda: DataLoader(Logged(), SIZE, shuffle=True), 27)
    loaded.clear()
    assert train(lambda: DataLoader(Logged(), SIZE, shuffle=True), 1) == [
        loaded[2 * fingerprint.SAMPLES :]
    ]


def with_accelerate(count):
    def read(loader):
        from accelerate import skip_first_batches

        return itertools.chain(skip_first_batches(loader, count), cycle(loader))

    return read


class Stateful(DataLoader):
    first = 0

    def load_state_dict(self, state):
        self.first = state["first"]
        return self

    def __iter__(self):
        return itertools.islice(super().__iter__(), self.first, None)


@pytest.mark.parametrize("killed_at", [9, 10, 11, 19])
def test_a_loader_that_reads_ahead_goes_on_at_its_next_batch(new_run, killed_at):
    def accelerated():
        from accelerate.data_loader import DataLoaderShard

        return DataLoaderShard(ROWS, batch_size=SIZE, shuffle=True, generator=seeded())

    new_run()
    twin = train(accelerated, killed_at + 22)
    new_run()
    assert train(accelerated, killed_at) + train(accelerated, 22) == twin


@pytest.mark.parametrize(
    ("make_loader", "read"),
    [
        (LOADERS["in order"], with_accelerate(3)),
        (lambda: Stateful(ROWS, SIZE).load_state_dict({"first": 3}), cycle),
    ],
    ids=["accelerate", "stateful"],
)
@pytest.mark.parametrize("killed_at", [3, 5, 9, 14])
def test_a_script_that_keeps_its_place_decides(new_run, make_loader, read, killed_at):
    run = new_run()
    disk = {}
    train(LOADERS["in order"], killed_at, disk, saves_at=3, data="none")
    rest_of_the_pass = [batch.tolist() for batch in LOADERS["in order"]()][3:]
    assert (
        train(make_loader, len(rest_of_the_pass), disk, read=read, data="none") == rest_of_the_pass
    )
    assert not warnings_of(run)


class Estimated(Counting):
    """Its length is one batch more than it draws."""

    def __len__(self):
        return len(ROWS) + SIZE


def estimated():
    return DataLoader(ROWS, SIZE, sampler=Estimated())


@pytest.mark.parametrize("killed_at", [6, 15])
def test_a_sampler_whose_length_is_an_estimate_goes_on(new_run, killed_at):
    new_run()
    twin = train(estimated, killed_at + 12)
    new_run()
    assert train(estimated, killed_at) + train(estimated, 12) == twin


def test_a_pass_that_turns_out_to_be_over_is_followed_by_a_new_one(new_run):
    new_run()
    before = train(estimated, BATCHES)
    after = train(estimated, BATCHES)
    assert sorted(itertools.chain(*after)) == list(ROWS) and after != before


def test_looks_at_a_batch_and_validations_do_not_move_the_place(new_run):
    def read(loader):
        next(iter(loader))
        for batch in cycle(loader):
            yield batch
            list(loader)
            with torch.no_grad():
                assert len(list(loader)) == BATCHES

    new_run()
    batches = train(LOADERS["in order"], 4, read=read) + train(LOADERS["in order"], 4, read=read)
    assert list(itertools.chain(*batches)) == [*ROWS[::2], *ROWS[1::2]][: 8 * SIZE]


def by_count(loader):
    while True:
        batches = iter(loader)
        for _ in range(len(loader)):
            yield next(batches)


def with_break(loader):
    while True:
        yield from itertools.islice(loader, 3)


def after_a_look(loader):
    assert len(list(loader)) == len(loader)
    yield from cycle(loader)


@pytest.mark.parametrize("read", [by_count, with_break, after_a_look])
@pytest.mark.parametrize("killed_at", [3, 7])
def test_a_pass_is_read_once_however_the_loop_reads_it(new_run, read, killed_at):
    new_run()
    before = train(LOADERS["shuffled"], killed_at, read=read)
    after = train(LOADERS["shuffled"], BATCHES - killed_at, read=read)
    assert sorted(itertools.chain(*before, *after)) == list(ROWS)


@pytest.mark.parametrize("data", ["seed", "none"])
def test_the_first_pass_after_a_restart_has_all_its_batches(new_run, data):
    new_run()
    train(LOADERS["shuffled"], 4, read=by_count, data=data)
    assert len(train(LOADERS["shuffled"], 2 * BATCHES, read=by_count, data=data)) == 2 * BATCHES


def test_a_curriculum_is_told_no_epoch_beyond_the_loops_last(new_run):
    stages = [ROWS[:8], ROWS[8:16], ROWS[16:24]]  # of two batches each

    class Curriculum:
        stage = stages[0]

        def set_epoch(self, epoch):
            self.stage = stages[epoch]

        def __len__(self):
            return len(self.stage)

        def __iter__(self):
            return iter(self.stage)

    def read(loader):
        for epoch in range(len(stages)):
            loader.sampler.set_epoch(epoch)
            yield from loader

    def loader():
        return DataLoader(ROWS, SIZE, sampler=Curriculum())

    new_run()
    before = train(loader, 5, read=read, data="seed")
    after = train(loader, 3, read=read, data="seed")
    assert list(itertools.chain(*before, *after)) == [*ROWS[:24], *ROWS[16:24]]


def test_an_older_checkpoint_skips_no_batch(new_run):
    new_run()
    disk = {}
    before = train(LOADERS["in order"], 5, disk, saves_at=5, data="none")
    disk["learner"]["version"] = 5  # whose position counted the calls of `step`, and not batches
    assert train(LOADERS["in order"], 5, disk, data="none") == before


def test_a_loop_that_counts_its_own_steps_keeps_its_rates(new_run):
    last = 2 * BATCHES
    disk = {}

    def live(killed_at):
        as_new_process()
        model = torch.nn.Linear(1, 1)
        optimizer = torch.optim.SGD(model.parameters(), RATE)
        scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 - step / last)
        learner = Learner(model, optimizer, scheduler=scheduler, syncer=ADDRESS, learner="tokyo")
        parts = {"optimizer": optimizer, "scheduler": scheduler, "learner": learner}
        for name, state in disk.items():
            parts[name].load_state_dict(state)
        with pytest.raises(Killed), learner:
            batches = cycle(learner.prepare(LOADERS["in order"]()))
            for step, _ in zip(range(BATCHES if disk else 0, killed_at), batches, strict=False):
                model(torch.ones(1)).backward()
                optimizer.step()
                assert optimizer.param_groups[0]["lr"] == pytest.approx(RATE * (1 - step / last))
                scheduler.step()
                learner.step(SIZE)
                if step + 1 == BATCHES:
                    disk.update(copy.deepcopy({name: parts[name].state_dict() for name in parts}))
            be_killed(learner)

    new_run()
    live(BATCHES + 6)
    live(last)


def test_a_scheduler_by_epochs_follows_the_loaders_length_after_a_short_first_epoch(new_run):
    def live(killed_at):
        as_new_process()
        model = torch.nn.Linear(1, 1)
        optimizer = torch.optim.SGD(model.parameters(), RATE)
        scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
        skipped = [0]
        options = {"syncer": ADDRESS, "learner": "tokyo", "skip_to": skipped.append}
        learner = Learner(model, optimizer, scheduler=scheduler, max_steps=99, **options)
        rates = {}
        with pytest.raises(Killed), learner:
            loader = learner.prepare(LOADERS["shuffled"]())
            while True:
                for _ in itertools.islice(loader, BATCHES - skipped[-1] % BATCHES):
                    step = learner.steps
                    model(torch.ones(1)).backward()
                    optimizer.step()
                    rates[step] = optimizer.param_groups[0]["lr"]
                    learner.step(SIZE)
                    if learner.steps == killed_at:
                        be_killed(learner)
                scheduler.step()
                skipped.append(0)
        return list(rates.items())

    new_run()
    live(27)
    for step, rate in live(60)[1:]:
        assert rate == pytest.approx(RATE * 0.5 ** (step // BATCHES))


def test_another_batch_size_goes_on_at_the_same_sample(new_run):
    new_run()
    disk = {}
    before = train(LOADERS["shuffled"], 6, disk, saves_at=2, data="seed")
    after = train(lambda: DataLoader(ROWS, 2 * SIZE, shuffle=True), 2, disk, data="seed")
    assert sorted(itertools.chain(*before, *after)) == list(ROWS)


class Stream(IterableDataset):
    def __iter__(self):
        return iter(ROWS)


@pytest.mark.parametrize("killed_at", [3, BATCHES, 2 * BATCHES + 3])
@pytest.mark.parametrize("data", ["auto", "live"])
def test_a_stream_reads_its_way_back_unless_it_is_live(new_run, data, killed_at):
    run = new_run()
    train(lambda: DataLoader(Stream(), SIZE), killed_at, data=data)
    (first,) = train(lambda: DataLoader(Stream(), SIZE), 1, data=data)
    assert first[0] == (0 if data == "live" else killed_at % BATCHES * SIZE)
    assert not warnings_of(run)


def test_what_is_no_loader_begins_again_and_the_run_says_so(new_run):
    run = new_run()
    batches = list(LOADERS["in order"]())
    assert train(batches.copy, 3) == train(batches.copy, 3)
    assert len(warnings_of(run)) == 1


def test_a_watched_loader_can_be_copied_and_gets_its_class_back(new_run):
    def read(prepared):
        for other in (pickle.loads(pickle.dumps(prepared)), copy.deepcopy(prepared)):
            assert type(other) is DataLoader and len(list(other)) == BATCHES
        return cycle(prepared)

    loader = LOADERS["in order"]()
    new_run()
    train(lambda: loader, 3, read=read)
    train(lambda: loader, 3, read=read)
    assert type(loader) is DataLoader


def test_an_optimizer_state_that_is_not_finite_is_not_taken_up(new_run):
    run = new_run()
    disk = {}
    train(LOADERS["in order"], 3, disk, saves_at=3)
    disk["optimizer"]["state"][0]["exp_avg"].fill_(torch.nan)
    train(LOADERS["in order"], 3, disk, saves_at=3)
    assert all(state["exp_avg"].isfinite().all() for state in disk["optimizer"]["state"].values())
    assert [row for row in run.events("warning") if "not finite" in row["text"]]


def test_an_optimizer_keeps_a_bound_that_is_infinite(new_run):
    new_run()
    disk = {}
    train(LOADERS["in order"], 3, disk, saves_at=3)
    disk["optimizer"]["state"][0]["bound"] = torch.tensor(torch.inf)
    train(LOADERS["in order"], 3, disk, saves_at=3)
    assert disk["optimizer"]["state"][0]["step"] == 3 + 3


# ------------------------------------------------------------------ Lightning's Trainer


class Module(pl.LightningModule):
    def __init__(self, steps):
        super().__init__()
        self.layer = torch.nn.Linear(1, 1)
        self.steps = steps
        self.seen = []

    def training_step(self, batch, index):
        ids = [part.tolist() for part in batch] if isinstance(batch, list) else batch.tolist()
        if not self.trainer.strategy.is_idle:
            self.seen.append((self.current_epoch, index, ids))
        scheduled = RATE * DECAY**self.trainer.strategy.schedule_step
        assert self.optimizers().param_groups[0]["lr"] == pytest.approx(scheduled)
        return self.layer(torch.ones(1)).square()

    def on_train_batch_start(self, *_):
        if len(self.seen) == self.steps:
            be_killed(self.trainer.strategy._learner)

    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), RATE)
        scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, DECAY)
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}]


def fit(folder, data, steps=None, saver=(), callbacks=(), **options):
    as_new_process()
    torch.manual_seed(0)
    saving = pl.callbacks.ModelCheckpoint(folder, save_last=True, **dict(saver))
    options |= {"enable_checkpointing": True, "callbacks": [saving, *callbacks]}
    strategy = DecoupledDiLoCoStrategy(ADDRESS, "tokyo", data=options.pop("dealing", "seed"))
    trainer = pl.Trainer(**QUIET | options, strategy=strategy)
    module = Module(steps)
    if steps is None:
        trainer.fit(module, data, ckpt_path="last")
    else:
        with pytest.raises(Killed):
            trainer.fit(module, data, ckpt_path="last")
    return module


class WithVocabulary(pl.LightningDataModule):
    def state_dict(self):
        return {"vocabulary": "abc"}

    def train_dataloader(self):
        return LOADERS["shuffled"]()


DATA = {
    "loader": LOADERS["shuffled"],
    "two loaders": lambda: [LOADERS["shuffled"](), DataLoader(ROWS[: 3 * SIZE], SIZE)],
    "constant state": WithVocabulary,
}


@pytest.mark.parametrize(
    ("data", "options"),
    [
        ("loader", {"max_steps": 35}),
        ("loader", {"max_epochs": 4}),
        ("loader", {"max_epochs": 7, "dealing": "auto"}),
        ("loader", {"max_epochs": 5, "limit_train_batches": 6}),
        ("loader", {"max_steps": 35, "reload_dataloaders_every_n_epochs": 1}),
        ("two loaders", {"max_steps": 35}),
        ("constant state", {"max_steps": 35}),
    ],
    ids=str,
)
@pytest.mark.parametrize(
    ("every", "killed_at"), [(None, 18), (None, 20), (10, 20), (10, 24), (16, 18), (16, 24)]
)
def test_a_trainer_goes_on_in_its_epoch_and_batch(new_run, data, options, every, killed_at):
    new_run()
    twin = fit("twin", DATA[data](), **options).seen
    new_run()
    saver = {"every_n_train_steps": every}
    before = fit("killed", DATA[data](), killed_at, saver, **options).seen
    after = fit("killed", DATA[data](), saver=saver, **options)
    assert before + after.seen == twin
    assert after.trainer.strategy._learner.steps == len(twin)  # its schedule ends with its data


def test_a_hook_that_reads_the_loader_sees_all_of_it_and_costs_no_epoch(new_run):
    @torch.no_grad()
    def read(trainer, _):
        assert len(list(trainer.train_dataloader)) == BATCHES

    options = {
        "max_epochs": 2,
        "callbacks": [pl.callbacks.LambdaCallback(on_train_epoch_start=read)],
    }
    new_run()
    fit("killed", LOADERS["in order"](), BATCHES + 4, **options)
    after = fit("killed", LOADERS["in order"](), **options).seen
    assert [(epoch, index) for epoch, index, _ in after] == [(1, n) for n in range(4, BATCHES)]


def test_a_stopped_fit_goes_on_within_its_epoch(new_run):
    def stop(trainer, *_):
        trainer.should_stop = trainer.global_step == 13

    new_run()
    twin = fit("twin", DATA["loader"](), max_steps=35).seen
    new_run()
    stopping = [pl.callbacks.LambdaCallback(on_train_batch_end=stop)]
    before = fit("stopped", DATA["loader"](), callbacks=stopping, max_steps=35).seen
    assert before + fit("stopped", DATA["loader"](), max_steps=35).seen == twin


@pytest.mark.parametrize("end", [{"max_steps": 20}, {"max_epochs": 2}], ids=str)
def test_load_global_works_after_a_restart_from_the_last_checkpoint(new_run, end):
    run = new_run()
    fit("done", DATA["loader"](), **end)
    saved = torch.load("done/last.ckpt")
    saved["state_dict"]["layer.bias"] += 1  # as if the script had saved an average
    torch.save(saved, "done/last.ckpt")
    module = fit("done", DATA["loader"](), **end)
    assert not module.seen and module.layer.bias.equal(saved["state_dict"]["layer.bias"])
    module.trainer.strategy.load_global(module)
    assert module.layer.bias.item() == pytest.approx(
        run.parameters()["layer.bias"].item(), abs=1e-2
    )


@pytest.mark.parametrize("link", [False, True])
def test_a_refusal_changes_no_file(new_run, tmp_path, link):
    def files():
        return {path: path.read_bytes() for path in tmp_path.glob("old/*.ckpt")}

    def start():
        saver = pl.callbacks.ModelCheckpoint(
            "old", save_last="link" if link else True, save_on_exception=True
        )
        rescue = pl.callbacks.OnExceptionCheckpoint("old")
        options = {"enable_checkpointing": True, "callbacks": [saver, rescue], "max_steps": 15}
        trainer = pl.Trainer(**QUIET | options, strategy=DecoupledDiLoCoStrategy(ADDRESS, "tokyo"))
        trainer.fit(Module(None), DATA["loader"](), ckpt_path="last")

    new_run()
    start()
    before = files()
    new_run()
    for _ in range(2):
        with pytest.raises(CheckpointRefused):
            start()
    assert before and files() == before
