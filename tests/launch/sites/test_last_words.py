"""What a site says at its end, after what the syncer has told its learner."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from dd_lightning.errors import ExitCode, SettingError
from dd_lightning.launch.sites.runner import SiteRunner
from dd_lightning.learner.attachment import Attachment
from dd_lightning.protocol.messages import Released
from tests.sites import write_run

pytestmark = pytest.mark.unit


@pytest.fixture
def end_site(tmp_path, caplog):
    file = write_run(tmp_path, ["a"])["a"]

    def end(lost_steps):
        runner = SiteRunner(file, tmp_path, 0.0, SimpleNamespace(requested=False), None)
        runner._uplink = Mock(status={}, changes={})
        runner._start = Mock(return_value=(ExitCode.FINISHED, ""))
        released = Released(generation=1, lost_steps=lost_steps)
        Attachment.take(Mock(lacking={}), Mock(message=released))
        runner._show(caplog.text)
        return runner._run(once=True)

    return end


def test_a_site_whose_work_is_merged_has_done_its_part(end_site, capsys):
    assert end_site(0) == 0 and "has done its part" in "".join(capsys.readouterr())


def test_a_site_whose_last_work_was_dropped_fails(end_site, capsys):
    with pytest.raises(SettingError, match="not in the model: about 200 steps came too late"):
        end_site(200)
    assert "has done its part" not in "".join(capsys.readouterr())
