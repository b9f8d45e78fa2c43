"""Which learner a syncer without checkpoints takes its run from."""

from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from dd_lightning.protocol.config import SyncerConfig
from dd_lightning.protocol.donations import StateLink
from dd_lightning.protocol.messages import Join
from dd_lightning.syncer import rebuilding

pytestmark = pytest.mark.unit


def test_a_living_learner_is_taken_although_it_has_never_got_a_peers_optimizer_state(monkeypatch):
    first = Join("a", "process", 0)
    living = replace(first, continues=True, state_from="self", versions=((1, 5),))
    joins = [first, StateLink(wants_state=True).joining(living, first)]
    monkeypatch.setattr(rebuilding, "_joins", lambda _: joins)
    config = SyncerConfig.load({"timeouts": {"resume": 1}})
    assert rebuilding._best_join(SimpleNamespace(), config).versions == ((1, 5),)
