"""A site's nodes need not share a disk."""

import pytest

from dd_lightning.errors import ExitCode
from dd_lightning.host.interrupt import Interrupt
from dd_lightning.launch.sites.local_site import LocalSite
from dd_lightning.launch.sites.runner import SiteRunner
from dd_lightning.launch.sites.site_file import FileWatch
from dd_lightning.launch.sites.uplink import Uplink
from dd_lightning.transport.addresses import Ports
from tests.sites import write_run

pytestmark = pytest.mark.unit


def test_a_second_node_finds_the_syncers_address_in_its_own_folder(tmp_path, monkeypatch):
    file = write_run(tmp_path / "run", ["a", "b"])["a"]
    for name, value in {"TORCHELASTIC_RUN_ID": "x", "WORLD_SIZE": "2", "RANK": "1"}.items():
        monkeypatch.setenv(name, value)
    runner = SiteRunner(LocalSite(file, tmp_path / "disk", Interrupt()), 0, None)
    runner.site.folder.mkdir(parents=True)
    runner.site.unpack()
    assert Ports.read(runner.site.folder / "syncer").address == file.address


@pytest.mark.parametrize(("step", "code"), [(50, ExitCode.MOVED), (100, ExitCode.FINISHED)])
def test_a_second_node_ends_as_the_first_that_hands_in_saved_work(
    step, code, tmp_path, monkeypatch
):
    def answer(uplink, report):
        uplink.status = {"progress": step, "max_steps": 100} if uplink.wants_status else {}

    file = write_run(tmp_path / "run", ["a", "b"])["a"]
    for name, value in {"TORCHELASTIC_RUN_ID": "x", "WORLD_SIZE": "2", "RANK": "1"}.items():
        monkeypatch.setenv(name, value)
    runner = SiteRunner(
        LocalSite(file, tmp_path / "disk", Interrupt()), 0, FileWatch(tmp_path / "a.site")
    )
    unsent = runner.site.folder / "learners" / "a" / "unsent.pt"
    unsent.parent.mkdir(parents=True)
    unsent.touch()
    runner.site.unpack()
    monkeypatch.setattr(Uplink, "_send", answer)
    monkeypatch.setattr("time.sleep", lambda _: unsent.unlink(missing_ok=True))
    assert runner.run(once=True) == code
    assert not unsent.exists()
