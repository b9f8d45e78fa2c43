"""Two ranks under DDP and under FSDP2 train each pretraining task as one process does on both their
batches. Run as a module, this file is one of the ranks."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest
import torch

from dd_lightning.transport import free_pair
from tests.small_models import QUICK, SMALL, batch_for, fit, loader, small, trainer, validate

pytestmark = [
    pytest.mark.integration,
    pytest.mark.slow,
    pytest.mark.timeout(900),
    pytest.mark.filterwarnings("ignore:You defined a `validation_step`"),
]
CASES = [*SMALL, "lora"]
STEPS = 3


def module_of(case, folder):
    # a large eps: else rounding errors decide the sign of AdamW's first steps
    options = {"optimizer": QUICK | {"kind": "muon", "eps": 1e-3}, "activation_checkpointing": True}
    if case == "lora":
        return small("causal_lm", model=str(folder), pretrained=True, lora={"r": 4}, **options)
    return small(case, **options)


def halves(case, module):
    """The batch of each rank. It is the same for both where the loss of a batch is not the
    mean of its halves (captions of several lengths, the balance of experts, BatchNorm)."""
    whole = batch_for(module)
    rows = [[0, 1, 2, 3], [4, 5, 6, 7]]
    if case in ("vlm", "moe", "classifier"):
        rows = [rows[0], rows[0]]
    return [{name: tensor[own] for name, tensor in whole.items()} for own in rows]


def rank_main(folder):
    from lightning.pytorch.strategies import ModelParallelStrategy

    rank, found = int(os.environ["LOCAL_RANK"]), {}
    for case in CASES:
        for kind in ("ddp", "fsdp2"):
            module = module_of(case, folder)
            strategy = kind if kind == "ddp" else ModelParallelStrategy(2, 1)
            batch, build, built = halves(case, module)[rank], module.build, []

            def watched(weights, build=build, built=built):
                network = build(weights)
                built.append({one.device.type for one in network.parameters()})
                return network

            module.build = watched
            options = {"val_check_interval": STEPS, "num_sanity_val_steps": 0}
            run = trainer(max_steps=STEPS, devices=2, strategy=strategy, **options)
            run.fit(module, loader(*[batch] * STEPS), loader(batch))
            metrics = {name: float(one) for name, one in run.callback_metrics.items()}
            found[case, kind] = metrics, built
    torch.save(found, folder / f"rank{rank}.pt")


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    """With a pretrained model, and what the two ranks found."""
    folder = tmp_path_factory.mktemp("ranks")
    base = small("causal_lm")
    base.configure_model()
    base.export_hf(folder)
    place = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_pair("127.0.0.1"))}
    # DDP would seed the ranks with what an earlier test has given to `seed_everything`
    inherited = {name: value for name, value in os.environ.items() if name != "PL_GLOBAL_SEED"}
    ranks = [
        subprocess.Popen(
            [sys.executable, "-m", "tests.integration.test_pretraining_groups", str(folder)],
            cwd=Path(__file__).parents[2],
            env=inherited | place | {"LOCAL_RANK": str(rank), "GLOO_SOCKET_IFNAME": "lo"},
        )
        for rank in range(2)
    ]
    try:
        assert [one.wait(800) for one in ranks] == [0, 0]
    finally:
        for one in ranks:
            one.kill()
    return folder


@pytest.mark.parametrize("case", CASES)
def test_two_ranks_end_where_one_process_does(case, folder):
    module = module_of(case, folder)
    first, second = halves(case, module)
    both = {name: torch.cat([first[name], second[name]]) for name in first}
    fit(module, STEPS, first if case == "classifier" else both)
    expected = validate(module, first, second)
    ranks = [torch.load(folder / f"rank{rank}.pt") for rank in range(2)]
    for kind in ("ddp", "fsdp2"):
        for found in ranks:
            metrics, _ = found[case, kind]
            assert {name: metrics[name] for name in expected} == pytest.approx(expected, rel=1e-3)
    assert [found[case, "fsdp2"][1] for found in ranks] == [[{"cpu"}, {"meta"}], [{"meta"}]]


if __name__ == "__main__":
    rank_main(Path(sys.argv[1]))
