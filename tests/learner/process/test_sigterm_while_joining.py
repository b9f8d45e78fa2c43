"""A learner that is told to end before its first step exits as one that trains does."""

import signal

import pytest

from dd_lightning.learner.session import LearnerSession
from dd_lightning.protocol.config import SyncerConfig
from tests.support.loops import LOOPS, Net, Rows

pytestmark = [pytest.mark.integration, pytest.mark.virtual]


@pytest.mark.parametrize(
    ("loop", "stage", "returns", "code"),
    [
        ("plain", "open", "false", 130),
        ("plain", "load", "true", 75),
        ("fabric", "open", "true", 75),
        ("trainer", "load", "false", 130),
    ],
)
def test_it_exits_with_one_line(syncer, monkeypatch, caplog, loop, stage, returns, code):
    syncer(SyncerConfig.load({"learners": 1, "algorithm": {"fragments": 1}}))
    wait = getattr(LearnerSession, stage)

    def signal_and_wait(*arguments):
        assert signal.getsignal(signal.SIGTERM) is not signal.SIG_DFL
        signal.raise_signal(signal.SIGTERM)
        wait(*arguments)

    monkeypatch.setattr(LearnerSession, stage, signal_and_wait)
    monkeypatch.setenv("DD_RETURNS", returns)
    with pytest.raises(SystemExit) as ended:
        LOOPS[loop](Net(), Rows(0), 4)
    assert ended.value.code == code and caplog.text.count("stopped by a signal while") == 1
