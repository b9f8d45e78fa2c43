"""The run keeps its fields and its model's files through lost messages and lost learners."""

from __future__ import annotations

import base64
import random
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from dd_lightning.protocol.actions import Send
from dd_lightning.protocol.config import SyncerConfig
from dd_lightning.protocol.messages import (
    FilesWanted,
    Join,
    Progress,
    Refused,
    SlotGiven,
    TensorInfo,
    Welcome,
)
from dd_lightning.protocol.model import model_files
from dd_lightning.protocol.syncer_core import SyncerCore

pytestmark = pytest.mark.property
CONFIG = SyncerConfig.load({"learners": 3, "algorithm": {"fragments": 1}})


def join(core, name, **fields):
    message = Join(
        learner=name, incarnation=name, number=1, tensors=(TensorInfo("w", (2,)),), **fields
    )
    core.receive(name, message, 0.0)


def sent(core, kind):
    return [one for one in core.take() if isinstance(one, Send) and isinstance(one.message, kind)]


@pytest.mark.parametrize("seed", range(20))
def test_the_files_are_one_learners_whatever_is_lost_or_repeated(seed, monkeypatch):
    monkeypatch.setattr(model_files, "PART_BYTES", 10)
    draw, core = random.Random(seed), SyncerCore(CONFIG, run_id="run", epoch=1)
    archives, links, under_way = {name: draw.randbytes(95) for name in "abc"}, {}, []
    for name, archive in archives.items():
        join(core, name, has_files=True, meaning={"odd": str(name == "b")}, may_differ=("odd",))
        links[name] = model_files.FilesLink(archive)
        link = SimpleNamespace(send=lambda part, name=name: under_way.append((name, part)))
        links[name].welcomed(link, None)
    dies_at = draw.randrange(8)
    for turn in range(200):
        now = turn * CONFIG.timeouts.lease / 2
        if turn == dies_at:
            core.disconnected("a", now)
        for name in archives:
            core.receive(name, Progress(generation=1, step=0, odometer=0), now)
        for one in sent(core, FilesWanted):
            for _ in range(draw.randrange(3)):
                links[one.session].receive(one.message)
        draw.shuffle(under_way)
        if under_way:
            name, part = under_way.pop()
            core.receive(name, replace(part, generation=1), now)
    assert base64.b64decode(core.state()["meaning"]["files"]) == archives["c"]


def test_a_resumed_syncer_refuses_what_the_first_would_have():
    core = SyncerCore(CONFIG, run_id="run", epoch=1)
    join(core, "a", meaning={"config.act": "gelu", "config.dropout": "0"})
    core = SyncerCore(CONFIG, run_id="run", epoch=2, restored=core.state())
    join(core, "b", meaning={"config.act": "relu"})
    (refused,) = sent(core, Refused)
    assert "config.act is relu, in the run gelu" in refused.message.reason
    join(core, "c", meaning={"config.act": "gelu", "config.dropout": "0.1", "config.new": "1"})
    assert len(sent(core, Welcome)) == 1


def test_a_promised_slot_is_given_away_last():
    core = SyncerCore(CONFIG, run_id="run", epoch=1)
    join(core, "never comes", asks_slot=True)
    assert [one.message.index for one in sent(core, SlotGiven)] == [0]
    for name in "abc":
        join(core, name)
    assert [one.message.data_slot for one in sent(core, Welcome)] == [1, 2, 0]
