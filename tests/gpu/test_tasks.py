"""The pretraining tasks train and validate as learners on a GPU."""

import math
from unittest import mock

import pytest

from dd_lightning.algorithm import owners
from tests.gpu.devices import contexts
from tests.gpu.learners import fit, syncer
from tests.small_models import QUICK, SMALL, batch_for, loader, small

pytestmark = [
    pytest.mark.integration,
    pytest.mark.patient,
    pytest.mark.slow,
    pytest.mark.timeout(600),
]


def trained(task, kind, **options):
    module = small(task, optimizer=QUICK | {"kind": kind})
    batch, losses, loss = batch_for(module), [], module.loss
    module.loss = lambda batch: losses.append(loss(batch)) or losses[-1]
    options |= {"max_steps": 4, "val_check_interval": 4, "use_distributed_sampler": False}
    with syncer(sync_every=2, codec="none") as running:
        trainer = fit(module, data=loader(*[batch] * 4), validation=loader(batch), **options)
        assert running.events("merge") or not trainer.is_global_zero
    assert math.isfinite(trainer.callback_metrics["val_loss"])
    assert losses[0].is_cuda and losses[3].item() < losses[0].item()
    return contexts()


@pytest.mark.parametrize("task", SMALL)
def test_a_task_learns_in_mixed_precision(gpus, task):
    assert gpus.run(trained, task, "adamw", precision="bf16-mixed") == [0]


def trained_with_muon(task, **options):
    with mock.patch.object(owners, "deal", wraps=owners.deal) as deal:
        found = trained(task, "muon", **options)
    assert {tuple(call.args[1]) for call in deal.call_args_list} == {(2,)}, "both share the work"
    return found


@pytest.mark.parametrize(("task", "inner"), [("causal_lm", "fsdp2"), ("clip", "ddp")])
def test_a_task_learns_on_two_gpus(gpus, task, inner):
    assert gpus.run_ranks(2, trained_with_muon, task, inner=inner, devices=2) == [[0], [1]]
