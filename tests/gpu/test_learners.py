"""Learners on GPUs, of one process or several: the results of the CPU, on their own device."""

import time
from datetime import timedelta
from pathlib import Path

import lightning.pytorch as pl
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

from dd_lightning.learner.hooks import LearnerHooks
from dd_lightning.learner.inner_state import InnerState, raw_bytes
from dd_lightning.protocol.cuts import Cuts
from tests.gpu.devices import IS_REAL, contexts, no_waits, on_gpu, waits
from tests.gpu.learners import Net, fit, syncer
from tests.trainers import QUIET, loader

pytestmark = [pytest.mark.integration, pytest.mark.virtual]
slow = pytest.mark.slow


def trained(algorithm, **options):
    """The global weights at the end (none on the other ranks), and this rank's contexts."""
    with syncer(**algorithm) as running:
        trainer = fit(Net(), **options)
        if not trainer.is_global_zero:
            return None, contexts()
        assert len(running.events("merge")) >= 4
        return running.parameters(), contexts()


def assert_same(found, expected):
    """Bit for bit under the CPU's own kernels; a real device rounds otherwise."""
    torch.testing.assert_close(found, expected, rtol=0, atol=0.05 if IS_REAL else 0)


@pytest.mark.parametrize(
    ("ranks", "inner", "algorithm", "precision"),
    [
        (1, "auto", {"apply": "overwrite", "codec": "int4"}, "32-true"),
        (1, "auto", {"apply": "rebase", "codec": "none"}, "bf16-true"),
        (2, "ddp", {"apply": "mix", "codec": "int8"}, "32-true"),
        (2, "fsdp2", {"apply": "rebase", "codec": "none"}, "32-true"),
        pytest.param(2, "fsdp1", {"apply": "rebase"}, "32-true", marks=slow),
        pytest.param(4, "fsdp2", {"apply": "overwrite"}, "32-true", marks=slow),
    ],
)
def test_global_weights_are_those_of_the_cpu_and_each_rank_keeps_to_its_device(
    gpus, ranks, inner, algorithm, precision
):
    options = {"inner": inner, "devices": ranks, "precision": precision}
    on_cpu = gpus.run_ranks(ranks, trained, algorithm, accelerator="cpu", **options)
    on_gpu = gpus.run_ranks(ranks, trained, algorithm, **options)
    assert_same(on_gpu[0][0], on_cpu[0][0])
    assert [used for _, used in on_gpu] == [[rank] for rank in range(ranks)]


def test_a_learner_on_the_second_device_leaves_the_first_alone(gpus):
    gpus.need(2)
    assert gpus.run(trained, {}, devices=[1])[1] == [1]


class FromFirstBatch(Net):
    def training_step(self, batch, index):
        if not self.global_step:
            self.net[0].bias.data.fill_(5.0)
        return super().training_step(batch, index)


def bias_after_a_short_outer_step():
    with syncer(outer={"lr": 0.01, "momentum": 0.0}) as running:
        fit(FromFirstBatch())
        return running.parameters()["net.0.bias"]


def test_a_parameter_that_the_first_batch_overwrites_is_taken_as_it_is(gpus):
    assert gpus.run(bias_after_a_short_outer_step).tolist() == pytest.approx([5.0] * 7, abs=1)


def around_boundaries(wrap):
    """From now on `wrap(strategy, boundary)` is called in the place of each step boundary."""
    boundary = LearnerHooks._boundary
    LearnerHooks._boundary = lambda self: wrap(self, lambda: boundary(self))


# --------------------------------------------------------------------- no step waits


class Masked(Net):
    """Its tokens are counted by a mask that is on the device, as its loss is."""

    def training_step(self, batch, _):
        return self.net(batch["x"]).square().mean()


def masked(steps):
    batch = {"x": torch.arange(12.0).view(4, 3), "attention_mask": torch.tensor([[1, 1, 0]] * 4)}
    return DataLoader([batch] * steps, batch_size=None)


def tokens_of(running):
    (ledger,) = running.events("ledger")
    return {row["processed"] for row in ledger["fragments"]}


@on_gpu
@pytest.mark.parametrize("apply", ["overwrite", "rebase", "mix"])
def test_no_boundary_but_the_last_waits_for_the_device(apply):
    def watched(strategy, boundary):
        if strategy._trainer.global_step >= 11:
            return boundary()
        with no_waits():
            boundary()

    around_boundaries(watched)
    with syncer(apply=apply) as running:
        fit(Masked(), data=masked(12))
        assert len(running.events("merge")) >= 4
        assert tokens_of(running) == {8 * 12}


def waits_of_six_steps(is_learner):
    """Only the learner saves by time, as those of the built-in tasks do."""
    counts = []
    count = pl.callbacks.LambdaCallback(on_train_batch_start=lambda *_: counts.append(waits()))
    options = {"devices": 2, "max_steps": 12, "callbacks": [count]}
    if is_learner:
        saver = pl.callbacks.ModelCheckpoint(train_time_interval=timedelta(hours=1))
        options |= {"callbacks": [count, saver], "enable_checkpointing": True}
        with syncer():
            fit(Net(), inner="ddp", **options)
    else:
        trainer = pl.Trainer(**QUIET | {"accelerator": "gpu", "strategy": "ddp"} | options)
        trainer.fit(Net(), loader(rows=256))
    return counts[10] - counts[4]


@pytest.mark.skipif(IS_REAL, reason="only the emulator counts waits")
def test_a_group_waits_for_its_devices_no_more_often_than_plain_ddp(gpus):
    plain, own = (gpus.run_ranks(2, waits_of_six_steps, kind) for kind in (False, True))
    assert max(own) == 0 < min(plain)  # Lightning alone waits before every batch


@on_gpu
def test_tokens_that_come_late_are_counted_also_where_nobody_knew_the_last_step():
    class Stop(pl.Callback):
        def on_train_batch_end(self, trainer, *_):
            trainer.should_stop = trainer.global_step == 7

    with syncer() as running:
        fit(Masked(), data=masked(12), max_steps=-1, callbacks=[Stop()])
        assert tokens_of(running) == {8 * 7}


# --------------------------------------------------------------------- cuts and donations


class TwoDtypes(Net):
    def __init__(self):
        super().__init__(norm=False)
        self.scales = nn.ParameterList(torch.ones(2, dtype=torch.bfloat16) for _ in range(2))

    def training_step(self, batch, index):
        return super().training_step(batch, index) * self.scales[0].sum() * self.scales[1].sum()


def cut(module, **options):
    """Train while a consistent cut is taken; the learner's parts, and this rank's contexts."""
    with syncer() as running:
        (cuts,) = [one for one in running.core.run.plugins if isinstance(one, Cuts)]
        ended, write = [], running._writecheckpoint
        running._cutdone = running._cutfailed = ended.append
        running._writecheckpoint = lambda job: (
            cuts.saved(job.state["cut"]["id"], running.now()) if "cut" in job.state else write(job)
        )

        class Ask(pl.Callback):
            def on_train_batch_end(self, trainer, *_):
                if trainer.global_step == 4 and trainer.is_global_zero:
                    with running._lock:
                        cuts.request(running.now())
                        running._carry_out()
                time.sleep(0.02)  # for the threads that copy and write

        fit(module(), callbacks=[Ask()], max_steps=16, **options)
    assert not any(hasattr(action, "reason") for action in ended), ended
    return [path.name for path in Path().glob("cuts/*/*.ckpt")], contexts()


def test_a_cut_of_a_model_with_two_dtypes_is_written(gpus):
    assert gpus.run(cut, TwoDtypes) == (["c1.ckpt"], [0])


@slow
def test_each_rank_writes_its_part_of_a_cut_from_its_own_device(gpus):
    (written, first), (_, second) = gpus.run_ranks(2, cut, Net, inner="fsdp2", devices=2)
    assert (written, first, second) == (["c1.ckpt"], [0], [1])


@on_gpu
def test_a_donated_state_has_the_memory_format_of_its_parameter():
    def step(module, optimizer):
        optimizer.zero_grad()
        module(torch.arange(100.0).view(1, 4, 5, 5).sin().cuda()).square().sum().backward()
        optimizer.step()

    donor, taker = (nn.Conv2d(4, 4, 3).to("cuda", memory_format=torch.channels_last) for _ in "ab")
    optimizers = [torch.optim.AdamW(one.parameters(), fused=True) for one in (donor, taker)]
    step(donor, optimizers[0])
    taker.load_state_dict(donor.state_dict())
    state = InnerState(taker, optimizers[1:])
    for entry, tensor in InnerState(donor, optimizers[:1]).entries().items():
        state.stage(entry, bytearray(raw_bytes(tensor.cpu())))
    state.commit()
    assert optimizers[1].state[taker.weight]["exp_avg"].stride() == taker.weight.stride()
    step(donor, optimizers[0])
    step(taker, optimizers[1])
    torch.testing.assert_close(taker.weight, donor.weight)
