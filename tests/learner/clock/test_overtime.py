"""A loop by epochs that resumes within an epoch stays within its schedule."""

import contextlib
import copy
import itertools
import json

import pytest
import torch
from torch.optim import lr_scheduler as lrs
from torch.utils.data import DataLoader

from dd_lightning.learner.learner import Learner
from tests.learner.data.test_going_on import Killed, be_killed, new_run  # noqa: F401
from tests.support.loops import ADDRESS
from tests.trainers import as_new_process

pytestmark = [pytest.mark.integration, pytest.mark.patient, pytest.mark.usefixtures("run")]
EPOCHS, BATCHES = 3, 10
STEPS = EPOCHS * BATCHES
SCHEDULERS = {
    "cosine": lambda own: lrs.CosineAnnealingLR(own, STEPS),
    "linear": lambda own: lrs.LambdaLR(own, lambda step: 1 - step / STEPS),
    "one cycle": lambda own: lrs.OneCycleLR(own, 0.01, STEPS),
    "by epochs": lambda own: lrs.CosineAnnealingLR(own, EPOCHS),
    "periodic": lambda own: lrs.CosineAnnealingLR(own, BATCHES),
}


@pytest.fixture
def run(new_run):  # noqa: F811
    return new_run()


def train(kind, disk=None, killed_at=None, skips=False):
    """Run one process, and return its rates. Without a `disk`, it is plain torch."""
    as_new_process()
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    scheduler = SCHEDULERS[kind](optimizer)
    loader = DataLoader(range(4 * BATCHES), 4, shuffle=True)
    parts = {"optimizer": optimizer, "scheduler": scheduler}
    learner = None
    if disk is not None:
        options = {"syncer": ADDRESS, "learner": "tokyo", "data": "seed"}
        learner = parts["learner"] = Learner(model, optimizer, scheduler=scheduler, **options)
    for name in parts if disk else ():
        parts[name].load_state_dict(copy.deepcopy(disk[name]))
    first, done = disk["place"] if disk else (0, 0)
    rates = []
    optimizer.register_step_post_hook(lambda *_: rates.append(optimizer.param_groups[0]["lr"]))
    with contextlib.suppress(Killed), learner or contextlib.nullcontext():
        loader = learner.prepare(loader) if learner else loader
        for epoch in range(first, EPOCHS):
            skipped = done if skips and epoch == first else 0
            for index, _ in itertools.islice(enumerate(loader), skipped, None):
                model(torch.ones(1)).backward()
                optimizer.step()
                if kind != "by epochs":
                    scheduler.step()
                if learner:
                    learner.step(4)
                if len(rates) == killed_at:
                    disk.update(copy.deepcopy({n: own.state_dict() for n, own in parts.items()}))
                    disk["place"] = epoch, index + 1
                    be_killed(learner)
            if kind == "by epochs":
                scheduler.step()
    return rates


@pytest.mark.parametrize("kills", [[17], [20], [17, 9, 14]], ids=str)
@pytest.mark.parametrize("kind", ["cosine", "linear", "one cycle", "by epochs"])
def test_repeated_steps_have_the_schedules_last_rate(kind, kills):
    plain, disk = train(kind), {}
    rates = [rate for killed_at in [*kills, None] for rate in train(kind, disk, killed_at)]
    assert len(rates) > STEPS
    if kind == "by epochs" and kills == [20]:  # its scheduler has not left the repeated epoch
        plain = plain[:20] + plain[10:]
    assert rates == pytest.approx(plain + plain[-1:] * (len(rates) - len(plain)))


@pytest.mark.parametrize("kind", ["cosine", "periodic"])
def test_a_loop_that_skips_its_trained_batches_has_the_plain_rates(kind):
    disk = {}
    rates = train(kind, disk, 17) + train(kind, disk, skips=True)
    assert rates == pytest.approx(train(kind))


def test_a_checkpoint_of_0_9_0_ends_within_its_schedule_too():
    plain, disk = train("linear"), {}
    rates = train("linear", disk, 17)
    notes = json.loads(disk["learner"]["schedules"])
    del notes["overtime"], notes["draws"]
    disk["learner"] |= {"version": 6, "schedules": json.dumps(notes)}
    assert rates + train("linear", disk) == pytest.approx(plain + plain[-1:] * 7)
