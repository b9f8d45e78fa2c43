"""The data-parallel baseline is neither handicapped nor favoured."""

import json

import pytest
import torch
import torch.distributed as dist
import torch.distributed._functional_collectives as functional
from torch.utils.data import DataLoader, IterableDataset, WeightedRandomSampler, random_split

from dd_lightning.experiment.training.trained import load_trained
from dd_lightning.lab.api import RunFailed, launch
from tests.experiment.training import test_task_habits as habits
from tests.experiment.training.test_task_habits import without_figures  # noqa: F401

pytestmark = [pytest.mark.integration, pytest.mark.virtual]
SEEN = {}  # by the members' ranks


class Watched(habits.Line):
    def on_train_start(self):
        torch.nn.init.normal_(self.net[0].weight)
        SEEN[self.global_rank] = {"samples": [], "noise": []}

    def on_train_batch_start(self, batch, _):
        SEEN[self.global_rank]["samples"] += batch.flatten().tolist()
        SEEN[self.global_rank]["noise"].append(torch.rand(1).item())
        SEEN[self.global_rank]["weights"] = self.net[0].weight.tolist()


class RandomBatches(IterableDataset):
    def __iter__(self):
        while True:
            yield torch.rand(4, 1)


class Drawn(habits.Points):
    def train_dataloader(self):
        return DataLoader(RandomBatches(), None)


class SplitAndShuffled(habits.Points):
    def train_dataloader(self):
        kept, _ = random_split(habits.SAMPLES, [16, 32])
        return DataLoader(kept, 4, sampler=WeightedRandomSampler([1] * 16, 16, replacement=False))


class Collectives(habits.Line):
    def on_train_start(self):
        own = torch.tensor([1.0, 2.0]) + 10 * self.global_rank
        exchanged = torch.empty(2)
        dist.all_to_all_single(exchanged, own)
        world = dist.group.WORLD
        results = [
            exchanged,
            functional.all_reduce(own, "sum", world),
            functional.all_gather_tensor(own, 0, world),
            functional.reduce_scatter_tensor(own, "sum", 0, world),
            functional.all_to_all_single(own, None, None, world),
        ]
        SEEN[self.global_rank] = [(result + 0).tolist() for result in results]


class OwnGroup(habits.Line):
    def on_train_start(self):
        dist.new_group(backend="gloo")


def baseline(words="", module=Watched, data=habits.Points, folder="run"):
    config = habits.configured(f"algorithm=data_parallel trainer.max_steps=6 {words}")
    config.task.module._target_ = f"{module.__module__}.{module.__name__}"
    config.task.data._target_ = f"{data.__module__}.{data.__name__}"
    return launch(config, folder)


def test_members_draw_their_own_batches_and_noise_but_keep_one_model():
    run = baseline(data=Drawn)
    for drawn in ("samples", "noise"):
        assert not set(SEEN[0][drawn]) & set(SEEN[1][drawn])
    assert SEEN[0]["weights"] == SEEN[1]["weights"]
    assert not habits.warnings_of(run)


def test_the_user_can_ask_for_the_same_numbers():
    run = baseline("+learner.own_randomness=false", data=Drawn)
    assert SEEN[0] == SEEN[1]
    assert "read the same batches" in habits.warnings_of(run)


def test_a_random_split_and_a_random_sampler_still_divide_each_epoch():
    words = "+trainer.reload_dataloaders_every_n_epochs=1"
    baseline(f"{words} +learner.own_randomness=false", data=SplitAndShuffled, folder="ddp")
    of_ddp = [SEEN[rank]["samples"] for rank in (0, 1)]
    baseline(words, data=SplitAndShuffled)
    assert [SEEN[rank]["samples"] for rank in (0, 1)] == of_ddp


def test_weight_averaging_does_not_change_the_score():
    average = "+trainer.callbacks.ema._target_=lightning.pytorch.callbacks.WeightAveraging"
    runs = [baseline(folder="plain"), baseline(average)]
    plain, averaged = (json.loads((run / "summary.json").read_text())["loss"] for run in runs)
    assert averaged["validation"] == plain["validation"]
    assert load_trained(runs[1]).validate()["val_loss"] == pytest.approx(plain["validation"])
    of_the_average = load_trained(max(runs[1].rglob("step-*.ckpt"))).validate()["val_loss"]
    assert of_the_average > plain["validation"]


@pytest.mark.filterwarnings("ignore::FutureWarning")  # torch renames these functions
def test_all_to_all_and_functional_collectives_give_what_they_promise():
    baseline(module=Collectives)
    assert SEEN[0] == [[1, 11], [12, 14], [1, 2, 11, 12], [12], [1, 11]]
    assert SEEN[1] == [[2, 12], [12, 14], [1, 2, 11, 12], [14], [2, 12]]


def test_a_further_process_group_is_refused():
    with pytest.raises(RunFailed, match="makes a process group of its own"):
        baseline(module=OwnGroup)
