"""What Lightning's users do in hooks, loaders and further fits keeps its meaning in a learner."""

from __future__ import annotations

import random
from pathlib import Path

import lightning.pytorch as pl
import numpy as np
import pytest
import torch
from lightning.pytorch.callbacks import LearningRateFinder, ModelCheckpoint
from lightning.pytorch.tuner import Tuner
from torch import nn
from torch.utils.data import DataLoader, IterableDataset, WeightedRandomSampler

from dd_lightning.learner import CannotTakePart
from dd_lightning.learner.cuts import cut_path
from dd_lightning.learner.strategy import DecoupledDiLoCoStrategy
from dd_lightning.protocol.config import SyncerConfig
from dd_lightning.protocol.messages import TakeCut
from tests.trainers import QUIET, WAIT_S, Regression, as_new_process, assert_equal, loader, values

pytestmark = [
    pytest.mark.integration,
    pytest.mark.virtual,
    pytest.mark.filterwarnings("ignore:You defined a `validation_step`"),
    pytest.mark.filterwarnings("ignore:this learner begins with an empty inner optimizer"),
]
ADDRESS = "tcp://127.0.0.1:1"
HOOKS = ["configure_optimizers", "on_fit_start", "on_train_start", "on_train_epoch_start",
         "on_train_batch_start"]  # fmt: skip


def config(learners=1, **algorithm):
    """Learners may come one after the other. A merge of one alone gives its own weights."""
    outer = {"lr": 1.0, "momentum": 0.0}
    usual = {"preset": "diloco", "sync_every": 4, "quorum": 1, "min_learners": 1, "outer": outer}
    timeouts = {"stay": WAIT_S, "rejoin": WAIT_S}
    settings = {"algorithm": usual | algorithm, "learners": learners, "timeouts": timeouts}
    return SyncerConfig.load(settings)


def trainer(steps=-1, learner="0", ours=(), **options):
    strategy = DecoupledDiLoCoStrategy(ADDRESS, learner, **dict(ours))
    return pl.Trainer(**QUIET | options, strategy=strategy, max_steps=steps)


def merged_tokens(running):
    return running.events("merge")[-1]["tokens_merged"]


class First(Regression):
    first = None

    def training_step(self, batch, batch_idx):
        self.first = self.first or values(self)
        return super().training_step(batch, batch_idx)


def initialized_in(hook, seed):
    def initialize(self, *arguments):
        if self.first is None:
            self.load_state_dict(Regression(seed).state_dict())
        return getattr(First, hook)(self, *arguments)

    return type("Initialized", (First,), {hook: initialize})()


@pytest.mark.parametrize("hook", HOOKS)
def test_the_run_starts_from_what_the_hooks_leave_and_later_learners_from_the_run(syncer, hook):
    running = syncer(config(2))
    first, second = initialized_in(hook, 5), initialized_in(hook, 6)
    trainer(2).fit(first, loader())
    assert_equal(first.first, values(Regression(5)))
    merged = running.parameters()
    trainer(2, "1").fit(second, loader(1))
    assert_equal(second.first, merged)


def test_frozen_weights_that_a_hook_draws_from_a_common_seed_are_the_same(syncer):
    class Features(First):
        def __init__(self):
            super().__init__()
            self.features = nn.Parameter(torch.empty(4), requires_grad=False)

        def on_train_start(self):
            self.features.data.normal_()
            self.drawn = self.features.clone()

    modules = [Features(), Features()]
    for name, module in zip("01", modules, strict=True):
        syncer(config(2))
        torch.manual_seed(0)
        trainer(1, name).fit(module, DataLoader(loader().dataset, 4, generator=torch.Generator()))
    assert torch.equal(modules[0].drawn, modules[1].drawn)


def test_weights_that_a_callback_swaps_in_are_never_exchanged(syncer):
    class Swap(pl.Callback):
        """As schedule-free optimizers do: the other weights stay until the next batch."""

        trained = None

        def on_validation_start(self, trainer, module):
            self.trained = values(module)
            module.load_state_dict(Regression(9).state_dict())

        def on_train_batch_start(self, trainer, module, *_):
            if self.trained is not None:
                assert_equal(values(module), values(Regression(9)))
                module.load_state_dict(self.trained)
                self.trained = None

    running, swap = syncer(config()), Swap()
    options = {"callbacks": [swap], "val_check_interval": 2, "limit_val_batches": 1}
    trainer(10, **options).fit(Regression(), loader(), loader())
    torch.testing.assert_close(running.parameters(), swap.trained)


class Tuned(First):
    batch_size = 4

    def val_dataloader(self):
        return loader()

    def train_dataloader(self):
        self.slot = self.trainer.strategy.given_slot
        return loader(batch_size=self.batch_size)


@pytest.mark.parametrize("search", ["lr_find", "scale_batch_size"])
def test_the_tuner_searches_without_the_run(syncer, tmp_path, search):
    running, module = syncer(config()), Tuned()
    fitter = trainer(8, default_root_dir=tmp_path)
    if search == "lr_find":
        Tuner(fitter).lr_find(module, num_training=25, update_attr=False)
    else:
        Tuner(fitter).scale_batch_size(module, max_trials=2)
    assert running.events("join") == []
    module.first = None
    fitter.fit(module)
    assert_equal(module.first, values(Regression()))
    assert merged_tokens(running) == 8 * module.batch_size


@pytest.mark.parametrize("epoch", [None, 1])
def test_a_search_by_a_callback_is_no_part_of_the_run(syncer, tmp_path, epoch):
    class Later(LearningRateFinder):
        def on_fit_start(self, *_):
            pass

        def on_train_epoch_start(self, trainer, module):
            if trainer.current_epoch == epoch and self.optimal_lr is None:
                self.lr_find(trainer, module)

    running = syncer(config())
    finder = (Later if epoch else LearningRateFinder)(num_training_steps=25, update_attr=False)
    trainer(24, default_root_dir=tmp_path, callbacks=[finder]).fit(module := Regression(), loader())
    assert finder.optimal_lr is not None and merged_tokens(running) == 24 * 4
    torch.testing.assert_close(running.parameters(), values(module))


def test_a_second_fit_goes_on_and_a_new_model_is_refused(syncer):
    running, module = syncer(config(2)), Regression()
    trainer(6).fit(module, loader())
    (second := trainer(6)).fit(module, loader())
    assert second.global_step == 6 and merged_tokens(running) == 12 * 4
    module.load_state_dict(Regression(1).state_dict())  # the next fold
    for new in (module, Regression(2)):
        with pytest.raises(CannotTakePart, match=r"give each model .* a run of its own"):
            trainer(6).fit(new, loader())
    assert_equal(values(new), values(Regression(2)))


class Draws(pl.LightningModule):
    def __init__(self):
        super().__init__()
        self.weight, self.batches, self.noise = nn.Parameter(torch.ones(2)), [], []

    def training_step(self, batch, _):
        self.batches.append(batch.tolist())
        self.noise.append((torch.rand(()).item(), np.random.rand(), random.random()))
        return self.weight.square().sum()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.01)


class SeedsAgain(Draws):
    def on_train_epoch_start(self):
        pl.seed_everything(self.current_epoch, verbose=False)


class Stream(IterableDataset):
    def __iter__(self):
        while True:
            yield torch.randint(1000, ())


class Buckets:
    def __len__(self):
        return 8

    def __iter__(self):
        return iter(torch.arange(32).view(8, 4)[torch.randperm(8)].tolist())


LOADERS = {
    "shuffle": lambda: DataLoader(range(32), 4, shuffle=True),
    "stream": lambda: DataLoader(Stream(), 4),
    "batch_sampler": lambda: DataLoader(range(32), batch_sampler=Buckets()),
    "weighted": lambda: DataLoader(
        range(32),
        4,
        sampler=WeightedRandomSampler([1, 0] * 16, 32, generator=torch.Generator().manual_seed(1)),
    ),
}


@pytest.fixture
def drawn(syncer, monkeypatch):
    """A module after an epoch as that learner, in a script that sets its seed."""
    for name in ("PL_GLOBAL_SEED", "PL_SEED_WORKERS"):  # `seed_everything` sets them
        monkeypatch.setenv(name, "0")

    def fit(learner, make_loader, kind=Draws, steps=8, **ours):
        syncer(config(2, sync_every=100))
        pl.seed_everything(0, verbose=False)
        trainer(steps, learner, ours).fit(module := kind(), make_loader())
        return module

    return fit


@pytest.mark.parametrize("name", LOADERS)
def test_seeded_learners_draw_other_batches_and_noise_repeatably(drawn, name):
    data = "auto" if name == "stream" else "shard"  # each learner is alone in its run
    zero, one, again = (drawn(own, LOADERS[name], steps=4, data=data) for own in "011")
    assert zero.batches != one.batches and not np.isin(zero.noise, one.noise).any()
    assert (one.batches, one.noise) == (again.batches, again.noise)
    if name == "weighted":
        assert not (np.array(one.batches) % 2).any()


def test_a_seed_that_is_set_again_is_mixed_again_unless_the_user_opts_out(drawn):
    zero, one = (drawn(learner, LOADERS["stream"], SeedsAgain) for learner in "01")
    assert not np.isin(zero.noise, one.noise).any()
    assert drawn("1", LOADERS["stream"], SeedsAgain, own_randomness=False).noise == zero.noise


@pytest.mark.parametrize("order", [None, list(range(31, -1, -1))])
def test_an_ordered_sampler_keeps_its_order(drawn, order):
    def make():
        return DataLoader(range(32), 4, sampler=order)

    expected = order or list(range(32))
    assert np.ravel(drawn("1", make).batches).tolist() == expected
    assert np.ravel(drawn("1", make, steps=4, data="shard").batches).tolist() == expected[1::2]


def test_a_batch_sampler_is_divided_by_its_batches(drawn):
    zero, one = (drawn(own, LOADERS["batch_sampler"], steps=4, data="shard") for own in "01")
    assert sorted(np.ravel(zero.batches + one.batches)) == list(range(32))


def test_a_closure_that_is_called_several_times_counts_its_batch_once(syncer):
    class Closure(Regression):
        def configure_optimizers(self):
            return torch.optim.LBFGS(self.parameters(), max_iter=3)

    running = syncer(config())
    trainer(8).fit(Closure(), loader())
    assert merged_tokens(running) == 8 * 4


def test_a_learner_that_comes_back_under_max_epochs_ends_with_its_schedule(syncer):
    class Cycle(Regression):
        dies_at = None

        def on_train_batch_start(self, *_):
            if self.global_step == self.dies_at:
                raise ZeroDivisionError

        def configure_optimizers(self):
            optimizer = torch.optim.SGD(self.parameters(), 0.01)
            steps = self.trainer.estimated_stepping_batches
            self.cycle = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.01, steps)
            return [optimizer], [{"scheduler": self.cycle, "interval": "step"}]

    syncer(config())
    module = Cycle()
    module.dies_at = 20
    with pytest.raises(ZeroDivisionError):
        trainer(max_epochs=2).fit(module, loader())
    as_new_process()
    (again := trainer(max_epochs=2)).fit(module := Cycle(), loader())
    assert (again.global_step, module.cycle.last_epoch) == (32, 32)
    assert again.strategy.own_steps == 12


@pytest.mark.filterwarnings("ignore:Checkpoint directory .* exists and is not empty")
@pytest.mark.filterwarnings("ignore:You're resuming from a checkpoint")
def test_learners_without_a_logger_get_folders_of_their_own(syncer, tmp_path, monkeypatch):
    syncer(config(3))
    options = {"enable_checkpointing": True, "default_root_dir": tmp_path}
    for name in ("0", "../1"):
        trainer(2, name, **options).fit(Regression(), loader())
    found = {str(path.parent.relative_to(tmp_path)) for path in tmp_path.rglob("*.ckpt")}
    assert found == {"checkpoints", "checkpoints/learner-..%2F1"}

    monkeypatch.setenv("DD_RUN", "")
    monkeypatch.setattr("dd_lightning.lab.RUN_CONFIG", "NOT_SET")  # no callbacks of a run
    for name, steps in (("0", 2), ("2", 3), ("2", 4)):
        syncer(config(3))
        fitter = trainer(steps, name, callbacks=[ModelCheckpoint(save_last=True)], **options)
        fitter.fit(
            module := Draws(), DataLoader(range(9)), ckpt_path="last" if steps == 4 else None
        )
    assert len(module.batches) == 1


@pytest.mark.parametrize("learner", ["/etc", "../../x", "..", "a/b"])
def test_no_id_leads_out_of_the_folder_of_cuts(learner):
    assert cut_path(Path("/r"), learner, "c1").resolve().parents[1] == Path("/r/cuts")


def test_sigterm_ends_a_script_with_a_code_to_restart_on(syncer):
    class Told(Regression):
        def on_train_batch_end(self, *_):
            self.trainer._signal_connector.received_sigterm = True

    syncer(config())
    with pytest.raises(SystemExit) as ended:
        trainer(9).fit(Told(), loader())
    assert ended.value.code == 130


def test_a_cut_into_a_url_is_refused(syncer, tmp_path, monkeypatch):
    class Asked(Regression):
        def on_train_batch_start(self, *_):
            self.cuts = self.trainer.strategy._session.syncers[0].cuts
            self.cuts.heard(TakeCut(generation=1, cut="c1"))

    syncer(config())
    monkeypatch.chdir(tmp_path)
    trainer(2, default_root_dir="memory://learner").fit(module := Asked(), loader())
    assert "memory://learner" in module.cuts._taken.error and not list(tmp_path.iterdir())
