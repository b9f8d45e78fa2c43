"""What a site says at its end, after what the syncer has told its learner."""

from unittest.mock import Mock

import pytest

from dd_lightning.errors import ExitCode, SettingError
from dd_lightning.host.interrupt import Interrupt
from dd_lightning.launch.sites.local_site import LocalSite
from dd_lightning.launch.sites.runner import SiteRunner
from dd_lightning.launch.sites.site_learner import SiteLearner
from dd_lightning.learner.attachment import Attachment
from dd_lightning.protocol.messages import Released
from tests.sites import write_run

pytestmark = pytest.mark.unit


@pytest.fixture
def end_site(tmp_path, caplog, monkeypatch):
    file = write_run(tmp_path, ["a"])["a"]

    def finish(learner, once):
        learner.show(caplog.text)
        return ExitCode.FINISHED, ""

    def end(lost_steps):
        runner = SiteRunner(LocalSite(file, tmp_path, Interrupt()), 0.0, None)
        runner._uplink = Mock(status={}, changes={})
        monkeypatch.setattr(SiteLearner, "run", finish)
        released = Released(generation=1, lost_steps=lost_steps)
        Attachment.take(Mock(lacking={}), Mock(message=released))
        return runner._run(once=True)

    return end


def test_a_site_whose_work_is_merged_has_done_its_part(end_site, capsys):
    assert end_site(0) == 0 and "has done its part" in "".join(capsys.readouterr())


def test_a_site_whose_last_work_was_dropped_fails(end_site, capsys):
    with pytest.raises(SettingError, match="not in the model: about 200 steps came too late"):
        end_site(200)
    assert "has done its part" not in "".join(capsys.readouterr())
