"""A site's report says all that it has to say, and says it once."""

import msgspec
import pytest

from dd_lightning.launch.sites.uplink import Uplink
from dd_lightning.protocol.sites.site_states import CRASHED, QUEUED
from dd_lightning.records.site_reports import SiteReport, SiteReports

pytestmark = pytest.mark.unit


@pytest.fixture
def bodies(tmp_path, monkeypatch):
    sent = []
    monkeypatch.setattr(Uplink, "_send", lambda _, report: sent.append(report))
    uplink = Uplink(str, None, tmp_path, SiteReport)
    uplink.report(reason="pending", state=QUEUED)
    uplink.warn("warned")
    uplink.quote("quoted")
    uplink.report(reason="out of memory", state=CRASHED)
    return msgspec.to_builtins(sent)


def test_the_syncer_shows_each_text_in_its_own_place(tmp_path, bodies):
    warnings, notes, reasons = [], [], []
    reports = SiteReports(
        tmp_path, warnings.append, note=notes.append, explain=lambda *said: reasons.append(said)
    )
    for body in bodies:
        reports.take("a", body)
    assert warnings == ["site a: warned"]
    assert notes == ["site a has logged: quoted"]
    assert reasons == [("a", QUEUED, "pending"), ("a", CRASHED, "out of memory")]
