"""Two ranks under DDP and under FSDP2 train each pretraining task as one process does on both their
batches. Run as a module, this file is one of the ranks."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from torch.utils._pytree import tree_map_only

from dd_lightning.learner.shards import local_part
from dd_lightning.transport.addresses import free_pair
from tests.small_models import (
    QUICK,
    SMALL,
    batch_for,
    conversation_batch,
    fit,
    loader,
    small,
    talk,
    trainer,
    validate,
)

pytestmark = [
    pytest.mark.integration,
    pytest.mark.patient,
    pytest.mark.slow,
    pytest.mark.timeout(900),
    pytest.mark.filterwarnings("ignore:You defined a `validation_step`"),
]
CASES = [*SMALL, "lora", "micro_batches", "locked"]
STEPS = 3
TALKS = [talk("@ or @?", "a"), talk("no image?", "b")]


def module_of(case, folder):
    # a large eps: else rounding errors decide the sign of AdamW's first steps
    options = {"optimizer": QUICK | {"kind": "muon", "eps": 1e-3}, "activation_checkpointing": True}
    if case == "lora":
        return small("causal_lm", model=str(folder), pretrained=True, lora={"r": 4}, **options)
    if case == "micro_batches":
        return small("clip", micro_batch_size=3, **options)
    if case == "locked":
        tower = {"pretrained": True, "pretrained_towers": ["text"], "lock": "text"}
        return small("clip", model=str(folder / "clip"), micro_batch_size=3, **tower, **options)
    return small(case, **options)


def halves(case, module):
    """The batch of each rank. It is the same for both where the loss of a batch is not the
    mean of its halves (captions of several lengths, the balance of experts, BatchNorm)."""
    whole = batch_for(module)
    rows = [[0, 1, 2, 3], [4, 5, 6, 7]]
    if case in ("vlm", "moe", "classifier"):
        rows = [rows[0], rows[0]]
    return [{name: tensor[own] for name, tensor in whole.items()} for own in rows]


def first_step(module, batch, **options):
    """The gradient's norm, and the dtypes that the weights of linear layers had when they ran."""
    dtypes = set()

    def note(layer, _):
        if isinstance(layer, torch.nn.Linear):
            dtypes.add(layer.weight.dtype)

    with torch.nn.modules.module.register_module_forward_pre_hook(note):
        run = fit(module, 1, batch, log_every_n_steps=1, **options)
    return run.callback_metrics["grad_norm"].item(), list(dtypes)


def own_state(run):
    """This rank's part of the weights and of the optimizer's state."""
    state = [run.lightning_module.state_dict(), run.optimizers[0].state_dict()["state"]]
    return tree_map_only(torch.Tensor, local_part, state)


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
        run.save_checkpoint(shards := folder / f"{case}.ckpt")
        resumed = trainer(max_steps=STEPS, devices=2, strategy=ModelParallelStrategy(2, 1))
        resumed.fit(module_of(case, folder), loader(batch), ckpt_path=shards)
        found[case, "resumed"] = own_state(resumed), own_state(run)
    for case in CASES:
        module = module_of(case, folder)
        options = {"strategy": ModelParallelStrategy(2, 1), "precision": "bf16-mixed"}
        found[case, "bf16"] = first_step(module, halves(case, module)[rank], devices=2, **options)
    for kind, strategy in (("ddp", "ddp"), ("fsdp2", ModelParallelStrategy(2, 1))):
        module = module_of("vlm", folder)
        batch = conversation_batch(module, TALKS[rank])
        found["talks", kind] = first_step(module, batch, devices=2, strategy=strategy)
    torch.save(found, folder / f"rank{rank}.pt")


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    """With a pretrained model, and what the two ranks found."""
    folder = tmp_path_factory.mktemp("ranks")
    base = small("causal_lm")
    base.configure_model()
    base.export_hf(folder)
    base = small("clip")
    base.configure_model()
    base.export_open_clip(folder / "clip")
    place = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_pair("127.0.0.1"))}
    # DDP would seed the ranks with what an earlier test has given to `seed_everything`
    inherited = {name: value for name, value in os.environ.items() if name != "PL_GLOBAL_SEED"}
    ranks = [
        subprocess.Popen(
            [sys.executable, "-m", "tests.tasks.models.test_pretraining_groups", str(folder)],
            cwd=Path(__file__).parents[3],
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
def test_every_rank_resumes_from_its_shards(case, folder):
    for rank in range(2):
        resumed, saved = torch.load(folder / f"rank{rank}.pt")[case, "resumed"]
        torch.testing.assert_close(resumed, saved, atol=0, rtol=0)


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


@pytest.mark.parametrize("case", CASES)
def test_fsdp2_gathers_bf16_and_logs_the_norm_of_the_whole_gradient(case, folder):
    module = module_of(case, folder)
    first, second = halves(case, module)
    both = {name: torch.cat([first[name], second[name]]) for name in first}
    expected, _ = first_step(
        module, first if case == "classifier" else both, precision="bf16-mixed"
    )
    norm, dtypes = torch.load(folder / "rank0.pt")[case, "bf16"]
    assert dtypes == [torch.float32 if case == "classifier" else torch.bfloat16]
    assert norm == pytest.approx(expected, rel=0.05)


@pytest.mark.parametrize("kind", ["ddp", "fsdp2"])
def test_a_rank_without_an_image_keeps_step_with_one_that_has_two(kind, folder):
    module = module_of("vlm", folder)
    expected, _ = first_step(module, conversation_batch(module, *TALKS))
    assert torch.load(folder / "rank1.pt")["talks", kind][0] == pytest.approx(expected, rel=1e-4)


if __name__ == "__main__":
    rank_main(Path(sys.argv[1]))
