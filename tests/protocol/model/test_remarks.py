"""What learners remark is said once, as text, and within a bound."""

from __future__ import annotations

import pytest

from dd_lightning.protocol.messages import Progress, Remark
from dd_lightning.protocol.model.remarks import MOST_REMARKS
from tests.fleet import Fleet, Spec

pytestmark = pytest.mark.unit


def said(text_of):
    class Remarking(Fleet):
        def to_syncer(self, life, message, payload, now):
            if isinstance(message, Progress):
                remark = Remark(message.generation, text_of(message.step))
                super().to_syncer(life, remark, None, now)
            super().to_syncer(life, message, payload, now)

    fleet = Remarking([Spec(steps=40)] * 2, algorithm={"fragments": 2, "sync_every": 6}).run()
    return [row["text"] for row in fleet.tape if "odd" in row.get("text", "")]


def test_a_remark_of_all_learners_is_said_once_and_without_control_characters():
    assert said(lambda step: "odd\x1b[2J\nmodel") == ["learner 0: odd [2J model"]


def test_a_learner_cannot_fill_the_tape():
    assert len(said(lambda step: f"odd {step}")) == MOST_REMARKS
