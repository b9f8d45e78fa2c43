"""One table of behaviours, through all four loops. Each loop here trains for whole epochs."""

from __future__ import annotations

import copy
import gc
import random
import threading

import lightning.pytorch as pl
import pytest
import torch
from lightning.fabric import Fabric
from torch.utils.data import DataLoader, IterableDataset, random_split

import dd_lightning
from dd_lightning.learner import CannotTakePart
from dd_lightning.learner.data.fingerprint import fingerprint
from dd_lightning.learner.data.sharding import DataSlot
from dd_lightning.learner.learner import Learner
from dd_lightning.learner.loops.fabric import FabricStrategy
from dd_lightning.learner.strategy import DecoupledDiLoCoStrategy
from dd_lightning.learner.values import ModelValues
from dd_lightning.protocol.config import SyncerConfig
from tests.support.loops import ADDRESS, Net
from tests.syncer_process import until
from tests.trainers import QUIET, WAIT_S, assert_equal, run_threads, values

pytestmark = [
    pytest.mark.integration,
    pytest.mark.virtual,
    pytest.mark.filterwarnings("ignore::UserWarning"),
]
ROWS = [{"row": row} for row in range(24)]


class Stream(IterableDataset):
    def __iter__(self):
        return iter(ROWS)

    def __len__(self):
        return len(ROWS)


class Recording(Net):
    def __init__(self, together=None):
        super().__init__()
        self.batches, self.together = [], together

    def forward(self, row):
        if self.together and not self.batches:
            self.together.wait(WAIT_S)
        self.batches.append(row.tolist())
        return super().forward(row.sin()[:, None].expand(-1, 3))


def sgd(model):
    return torch.optim.SGD(model.parameters(), 0.001)


def loader_of(rows, size):
    return DataLoader(rows, size, shuffle=isinstance(rows, list))


def plain(model, rows, size, **options):
    with Learner(model, optimizer := sgd(model), syncer=ADDRESS, **options) as learner:
        for batch in learner.prepare(loader_of(rows, size)):
            model(**batch)["loss"].backward()
            optimizer.step()
            learner.step(batch=batch)


def fabric_of(**options):
    strategy = FabricStrategy(ADDRESS, package="lightning.fabric", **options)
    return Fabric(accelerator="cpu", devices=1, strategy=strategy)


def fabric(model, rows, size, **options):
    fabric = fabric_of(**options)
    loader = fabric.setup_dataloaders(loader_of(rows, size))  # before there is a model
    model, optimizer = fabric.setup(model, sgd(model))
    for batch in loader:
        fabric.backward(model(**batch)["loss"])
        optimizer.step()
    fabric.strategy.learner.end()


def trainer(model, rows, size, **options):
    class Module(pl.LightningModule):
        def training_step(self, batch, _):
            return self.net(**batch)

        def configure_optimizers(self):
            return sgd(self)

    module, strategy = Module(), DecoupledDiLoCoStrategy(ADDRESS, **options)
    module.net = model
    pl.Trainer(**QUIET | {"max_epochs": 1}, strategy=strategy).fit(module, loader_of(rows, size))


BUILDING = threading.Lock()  # accelerate's state is global


def hf_trainer(model, rows, size, **options):
    with BUILDING:
        import transformers

        usual = {"report_to": [], "disable_tqdm": True, "use_cpu": True, "num_train_epochs": 1}
        settings = transformers.TrainingArguments("out", per_device_train_batch_size=size, **usual)
        callback = dd_lightning.DecoupledDiLoCoCallback(ADDRESS, **options)
        return transformers.Trainer(model, settings, train_dataset=rows, callbacks=[callback])


def hugging_face(model, rows, size, **options):
    fitter = hf_trainer(model, rows, size, **options)
    if model.together:
        model.together.wait(WAIT_S)
    fitter.train()


ALL_LOOPS = pytest.mark.parametrize(
    "loop", [plain, fabric, trainer, pytest.param(hugging_face, marks=pytest.mark.slow)]
)


@pytest.fixture
def running(syncer, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    algorithm = {
        "preset": "paper",
        "sync_every": 24,
        "fragments": 1,
        "quorum": 1,
        "min_learners": 1,
        "clock": "own",  # learners that come in turn each train their epoch
    }
    timeouts = {"stay": WAIT_S, "finish": WAIT_S}
    return syncer(SyncerConfig.load({"algorithm": algorithm, "learners": 2, "timeouts": timeouts}))


def said(running, kind):
    return " ".join(row["text"] for row in running.events(kind))


def both(loop, rows, **options):
    """The batches of two learners whose names say nothing of their slots."""
    together = threading.Barrier(2)
    east, west = Recording(together), Recording(together)
    run_threads(
        lambda: loop(east, rows, 3, learner="east", **options),
        lambda: loop(west, rows, 3, learner="west", **options),
    )
    return east.batches, west.batches


def flat(batches):
    return sorted(row for batch in batches for row in batch)


@ALL_LOOPS
@pytest.mark.parametrize("rows", [ROWS, Stream()], ids=["map", "stream"])
def test_shards_are_one_pass_in_half_the_steps(running, loop, rows):
    east, west = both(loop, rows, data="shard")
    assert len(east) == len(west) == 4 and flat(east + west) == list(range(24))
    assert running.events("merge")[-1]["tokens_merged"] == 24
    assert "other data" not in said(running, "warning")


@ALL_LOOPS
@pytest.mark.parametrize("is_divided", [False, True])
def test_shards_of_what_the_script_has_divided_are_warned_of(
    running, loop, is_divided, monkeypatch
):
    for number in range(2):
        monkeypatch.setenv("DD_LEARNER", str(number))
        loop(Recording(), ROWS[number::2] if is_divided else ROWS, 3, data="shard")
    assert ("other data" in said(running, "warning")) == is_divided


def test_the_same_files_in_another_folder_are_one_data_set_whatever_is_augmented():
    class Pictures(list):
        def __getitem__(self, index):
            return super().__getitem__(index), random.SystemRandom().random()

    sites = (("a", 0), ("b", 0), ("a", 1))
    names = ([f"/{site}/{n + first}.jpg" for n in range(9)] for site, first in sites)
    here, there, other = (fingerprint(DataLoader(Pictures(own)), range(9)) for own in names)
    assert here == there != other


@ALL_LOOPS
def test_under_seed_an_epoch_stays_whole(running, loop):
    east, west = both(loop, ROWS, data="seed")
    assert len(east) == len(west) == 8 and set(flat(east + west)) == set(range(24))


@ALL_LOOPS
def test_learners_with_the_same_seed_that_come_in_turn_share_an_epoch(running, loop):
    """They train in turn, because threads would share the generator that each process has."""
    east, west = Recording(), Recording()
    for name, model in (("east", east), ("west", west)):
        torch.manual_seed(0)
        loop(model, ROWS, 3, learner=name)
        until(lambda: not running.core.run.live)  # Its lease is free once its goodbye has come.
    assert flat(east.batches + west.batches) == list(range(24))


@pytest.mark.parametrize("is_kept", [False, True])
def test_the_scheduler_of_an_earlier_training_does_not_decide_on_an_epoch(running, is_kept):
    earlier = [torch.optim.lr_scheduler.CosineAnnealingLR(sgd(Net()), T_max=8)]
    if is_kept:
        earlier[0].optimizer.step()
    else:
        earlier.append(earlier)  # so that it waits for a full collection of garbage
        gc.collect()
        del earlier
    fabric(model := Recording(), ROWS, 3, learner="east")
    assert len(flat(model.batches)) == len(ROWS) // 2


@ALL_LOOPS
def test_another_meaning_is_refused_by_field_unless_it_is_allowed(running, loop, monkeypatch):
    loop(Recording(), ROWS, 12, learner="0", meaning={"labels": ["cat", "dog"], "scale": 2})
    other = {"learner": "1", "meaning": {"labels": ["dog", "cat"], "scale": 2.0}}
    with pytest.raises(CannotTakePart, match=r'labels is ."dog", "cat".*DD_MAY_DIFFER=labels$'):
        loop(Recording(), ROWS, 12, **other)
    monkeypatch.setenv("DD_MAY_DIFFER", "config.*, labels")
    loop(Recording(), ROWS, 12, **other)
    assert "learner 1 differs: labels is" in said(running, "warning")


def test_the_slot_is_known_first_and_reading_it_changes_nothing(running):
    before = torch.get_rng_state()
    slots = [dd_lightning.data_slot(ADDRESS, name) for name in ("east", "west", "east")]
    assert [(one.index, one.count) for one in slots] == [(0, 2), (1, 2), (0, 2)]
    assert DecoupledDiLoCoStrategy(ADDRESS, "west").given_slot == 1
    assert running.events("join") == [] and torch.equal(torch.get_rng_state(), before)
    for name, slot in (("west", 1), ("east", 0)):
        learner = Learner(model := Net(), sgd(model), syncer=ADDRESS, learner=name)
        before = torch.get_rng_state()
        assert learner.data_slot == slot and torch.equal(torch.get_rng_state(), before)
        learner.leave(says_goodbye=False)


@pytest.mark.parametrize("data", ["seed", "shard", "none"])
@pytest.mark.parametrize("seeds_inside", [False, True])
def test_a_seeded_split_inside_the_block_is_that_of_a_plain_run(running, data, seeds_inside):
    def splits():
        if seeds_inside:
            torch.manual_seed(8)
        return [random_split(ROWS, [18, 6])[1].indices for _ in range(2)]

    learner = Learner(model := Net(), sgd(model), syncer=ADDRESS, learner="west", data=data)
    torch.manual_seed(7)
    expected, plain_noise = splits(), torch.rand(1)
    torch.manual_seed(7)
    with learner:
        assert splits() == expected
        assert not learner.done and torch.rand(1) != plain_noise
    assert torch.utils.data.dataset.randperm is torch.randperm


def test_the_wait_for_a_slot_has_a_bound(running):
    running.reachable = False
    with pytest.raises(CannotTakePart, match="no syncer at"):
        dd_lightning.data_slot(ADDRESS, "east", connect_timeout=0.05)


def test_the_slot_outlives_the_run_and_a_new_run_gives_its_own(running, syncer, caplog):
    plain(Recording(), ROWS, 12, learner="east", data_slot=1)
    running.reachable = False
    assert dd_lightning.data_slot(ADDRESS, "east") == DataSlot(1, 2)
    syncer(SyncerConfig.load({"learners": 1}), run_id="second")
    plain(Recording(), ROWS, 12, learner="east")
    assert "told data slot 1 of 2 by an earlier run" in caplog.text
    syncer(SyncerConfig.load({"learners": 3}), run_id="third")
    assert dd_lightning.data_slot(ADDRESS, "east").count == 3


class Private(torch.optim.Optimizer):
    """A wrapper that skips `Optimizer.__init__`, as that of Opacus does."""

    def __init__(self, inner):
        self.original_optimizer, self.param_groups, self.step = (
            inner,
            inner.param_groups,
            inner.step,
        )


def test_a_wrapped_optimizer_counts_and_a_forgotten_prepare_is_warned_of(running):
    optimizer = Private(sgd(model := Net()))
    with Learner(model, optimizer, syncer=ADDRESS, data="shard") as learner:
        model(torch.ones(2, 3))["loss"].backward()
        optimizer.step()
        learner.step(2)
    assert learner.steps == 1 and "learner.prepare(loader)" in said(running, "warning")


@pytest.mark.parametrize("is_late", [False, True])
def test_a_copy_that_fabric_has_set_up_gets_the_first_weights_only(running, is_late):
    first = Learner(model := Net(), optimizer := sgd(model), syncer=ADDRESS, learner="0")
    first.start()
    if is_late:
        model(torch.ones(2, 3))["loss"].backward()
        optimizer.step()
        first.step(2)
        first.end()
    fabric, student, stranger = fabric_of(learner="1"), Net(1), Net(2)
    for module in (teacher := copy.deepcopy(student), stranger):
        fabric.setup(module)
    fabric.setup(student, sgd(student))
    fabric.strategy.learner.start()
    fabric.strategy.learner.leave()
    first.leave()
    assert_equal(values(teacher), values(Net(1 if is_late else 0)))
    assert_equal(values(stranger), values(Net(2)))


def test_fabric_keeps_a_validation_whole_and_each_learners_checkpoint(running):
    fabric = fabric_of(learner="saves first", data="shard")
    with fabric.strategy.unsharded():
        assert len(fabric.setup_dataloaders(DataLoader(ROWS))) == 24
    assert len(fabric.setup_dataloaders(DataLoader(ROWS))) == 12
    fabric.save("out/last.pt", {"of": 0})
    fabric_of(learner="1").save("out/last.pt", {"of": 1})
    fabric_of(learner="1").save("out/own_name.pt", {"of": 1})
    assert fabric.load("out/last.pt") == {"of": 0}
    assert fabric_of(learner="1").load("out/last.pt") == torch.load("out/own_name.pt") == {"of": 1}


@pytest.mark.slow
def test_trainers_with_one_output_dir_get_a_folder_each(running):
    folders = [hf_trainer(Recording(), ROWS, 3, learner=name).args.output_dir for name in "abba"]
    assert folders == ["out", "out/learner-b", "out/learner-b", "out"]


@pytest.mark.parametrize("classes", [[0, 3, 8, 11], [0, 1, 2, 3]])
def test_a_buffers_fate_does_not_depend_on_the_first_batch(classes):
    model = torch.nn.Linear(4, 4)
    for name in ("prototypes", "queue"):
        model.register_buffer(name, torch.zeros(20, 4))
    held = ModelValues(model)
    held.place([[info.name for info in held.infos]])
    for rows in (classes, [2, 3, 9, 14]):  # after one step, a block of rows may be a queue's
        model.prototypes[rows] = model.queue[rows] = 1.0
        held.after_step()
    assert held.read(0).keys() == {"weight", "bias", "prototypes"}
