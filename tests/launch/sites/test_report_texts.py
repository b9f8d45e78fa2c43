"""A site's report says all that it has to say, and says it once."""

import msgspec
import pytest

from dd_lightning.launch.sites.uplink import Uplink
from dd_lightning.protocol.sites.site_states import CRASHED, QUEUED
from dd_lightning.records.site_reports import SiteReport, SiteReports, final_report
from dd_lightning.syncer.site_news import SiteNews
from tests.file_limits import limiter
from tests.scripted_core import ScriptedCore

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


@pytest.fixture
def limit(request):
    return limiter(request)


def test_a_last_report_that_the_disk_has_refused_is_stored_once_there_is_room(tmp_path, limit):
    news = SiteNews(ScriptedCore(1).core.run, tmp_path)
    limit(0)
    with pytest.raises(OSError):
        news.reports.take("a", {"exit_code": 0})
    news.look(None, 0.0)
    limit(None)
    assert final_report(tmp_path, "a") is None
    news.look(None, 0.0)
    assert final_report(tmp_path, "a").exit_code == 0
