"""A run is stopped while one of its learners still downloads its first weights."""

import pytest

from tests.support.drawn_scripts import Script
from tests.support.virtual_scripts import Events, Machine, VirtualRun

pytestmark = [pytest.mark.integration, pytest.mark.virtual]
THIN = {"name": "thin", "regions": ["a", "b"], "syncer_region": "a", "learner_regions": ["a", "b"]}
THIN["links"] = {"a-b": {"rtt_ms": 20, "mbit_s": 0.08}}


class StoppedRun(VirtualRun):
    def _play(self):
        Machine(self, 0)
        self.time.play(2.0)
        late, server = Machine(self, 1), self.syncer.run.server
        self._play_until(lambda: "1" in server._core.run.members)
        server.request_stop("the operator's wish")
        self.syncer._machine.server.wake()
        self._play_until(lambda: late.actor.ended)


@pytest.mark.parametrize("loop", ["trainer", "fabric", "plain"])
def test_that_learner_ends_and_says_why(tmp_path, monkeypatch, caplog, loop):
    with pytest.raises(SystemExit) as ended:
        StoppedRun(Script(loop), Events(), tmp_path, monkeypatch, THIN)
    assert ended.value.code == 130
    assert caplog.text.count("ended before this learner had the global weights") == 1
