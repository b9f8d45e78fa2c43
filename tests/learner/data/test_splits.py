"""Two learners' sketches overlap if their splits differ, however the script has made them."""

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader, Dataset, Subset, SubsetRandomSampler, TensorDataset

from dd_lightning.learner.data.splits import sketch_split

pytestmark = pytest.mark.unit
X = torch.randn(200, 5, generator=torch.Generator().manual_seed(0))


class Own(Dataset):
    def __init__(self, rows):
        self.rows = rows

    def __len__(self):
        return len(self.rows)

    def __getitem__(self, index):
        raise AssertionError("no sample may be loaded")


def of_hugging_face(rows):
    import datasets

    return datasets.Dataset.from_dict({"n": range(200)}).select(rows)


WAYS = {
    "tensors": lambda rows: TensorDataset(X[rows].bfloat16(), X[rows, 0] > 0),
    "array": lambda rows: Own(X.numpy()[rows]),
    "files": lambda rows: Own([(f"{row}.jpg", row % 2) for row in rows]),
    "labels only": lambda rows: Subset(Own([0, 1] * 100), rows),
    "wrapped subset": lambda rows: Own(Subset(Own(range(200)), rows)),
    "sampler": lambda rows: DataLoader(X, sampler=SubsetRandomSampler(rows)),
    "datasets": of_hugging_face,
}


def sketches(make, seed):
    rows = np.random.default_rng(seed).permutation(200).tolist()
    return tuple(map(set, sketch_split(make(rows[:160]), make(rows[160:]))))


@pytest.mark.parametrize("way", WAYS)
def test_only_another_split_leaks(way):
    (_, held_out), (same, _), (other, _) = (sketches(WAYS[way], seed) for seed in (0, 0, 1))
    assert len(held_out) == 40 and not held_out & same and len(held_out & other) > 25


def test_sites_with_their_own_data_may_split_it_as_they_like():
    _, held_out = sketches(lambda rows: Subset(TensorDataset(X), rows), 0)
    trained, _ = sketches(lambda rows: Subset(TensorDataset(X + 1), rows), 1)
    assert held_out and trained and not held_out & trained
