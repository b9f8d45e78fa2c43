"""A run tells a learner that encodes slowly from one whose link is thin."""

import re

import pytest

from dd_lightning.protocol.bandwidth import links
from tests.protocol.bandwidth.test_links import GOOD, fleet_of

pytestmark = pytest.mark.property
SLOW = (3.0, 0.1)


@pytest.fixture(autouse=True)
def fragments_count_as_large(monkeypatch):
    monkeypatch.setattr(links, "LEAST_CODED", 0)


def said_by_a_run(other, encode_s, **algorithm):
    """A slow learner needs three steps for an upload, of which it encodes for `encode_s`."""
    fleet = fleet_of(other, SLOW, size=4, **algorithm)

    def encode(_):
        for life in fleet.lives if other == SLOW else fleet.lives[1:]:
            life.link.progress.encode_seconds.append(encode_s)

    fleet.at(1.0, encode)
    fleet.run()
    return " ".join([*fleet.warnings, *fleet.core.run.notices.notes])


@pytest.mark.parametrize("codec", ["auto", "int4"])
@pytest.mark.parametrize("other", [GOOD, SLOW])
def test_the_cpu_is_named_and_the_advice_works(other, codec):
    said = said_by_a_run(other, 2.9, codec=codec)
    assert "learner 1 cannot keep up with the rounds: its CPU takes 2.9 s" in said
    assert "link" not in said
    advised = int(re.search(r"sync_every=(\d+) in a new run", said)[1])
    assert "CPU" not in said_by_a_run(other, 2.9, codec=codec, sync_every=advised)


def test_a_thin_link_is_still_named():
    said = said_by_a_run(GOOD, 0.2)
    assert "to fit its link" in said and "CPU" not in said
