"""Nobody downloads first weights that it holds."""

import pytest

from dd_lightning.protocol.actions import SetInitial
from dd_lightning.protocol.delivery.first_download import LEAST_ELEMENTS
from dd_lightning.protocol.messages import Initial, Progress, TensorInfo, Welcome
from tests.scripted_core import ScriptedCore

pytestmark = pytest.mark.unit


class Start(ScriptedCore):
    """Two learners have joined. The first weights will have the checksums "a" and "b"."""

    def __init__(self, elements=LEAST_ELEMENTS):
        super().__init__(learners=2)
        tensors = tuple(TensorInfo(name, (elements,)) for name in "vw")
        self.model = {"tensors": tensors, "can_compare": True}
        for learner in "01":
            self.join(learner, **self.model)
        self.report("0", "ab")

    def one(self, action):
        if isinstance(action, SetInitial):
            return self.core.initialized(action.fragment, self.now, "ab"[action.fragment])
        super().one(action)

    def report(self, learner, digests):
        member = self.member(learner)
        report = Progress(generation=member.generation, step=0, odometer=0, digests=(*digests,))
        self.receive(member.session, report)

    def upload(self):
        for fragment in range(2):
            self.receive("0", Initial(generation=1, fragment=fragment, payload=self.payload))
        return self

    def merge(self, number):
        self.step("0")
        self.opened(number).receive("0", self.contribution("0", number), payload={})

    def held(self, session):
        return [(one.fragment, one.is_held) for one in self.fragments_to(session)]


def test_a_download_waits_for_the_checksums_and_what_is_held_goes_first():
    start = Start().upload()
    assert start.held("0") == [(0, True), (1, True)] and start.held("1") == []
    start.report("1", "xb")
    assert start.held("1") == [(1, True), (0, False)]


def test_a_fragment_that_was_merged_meanwhile_is_sent_with_its_bytes():
    start = Start().upload()
    start.merge(1)
    start.report("1", "ab")
    assert start.held("1") == [(1, True), (0, False)]


def test_the_wait_for_checksums_ends_when_every_fragment_has_been_merged():
    start = Start().upload()
    for number in (1, 2):
        start.merge(number)
    assert start.held("1") == [(0, False), (1, False)]


@pytest.mark.parametrize("has_reported", [False, True])
def test_a_new_connection_does_not_cost_a_download(has_reported):
    start = Start()
    start.report("1", "ab" * has_reported)
    start.join("1", "again", number=2, generation=1, **start.model)
    start.upload().report("1", "ab")
    assert start.held("again") == [(0, True), (1, True)]


def test_a_small_model_is_not_compared():
    start = Start(elements=2).upload()
    assert not start.sent("1", Welcome)[0].compare
    assert start.held("0") == [(0, True), (1, True)] and start.held("1") == [(0, False), (1, False)]
