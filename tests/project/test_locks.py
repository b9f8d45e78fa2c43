"""Shared and exclusive locks on a file that holds data."""

import errno
import fcntl
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from dd_lightning.errors import OutageError
from dd_lightning.host import locks
from dd_lightning.host.locks import could_lock, lock, try_lock, unlock
from dd_lightning.launch.sites import background
from dd_lightning.syncer.folder import RunLock
from tasks.data.cache import MANIFEST, build_once

pytestmark = pytest.mark.unit


@pytest.mark.parametrize("holder_shares", [True, False])
@pytest.mark.parametrize("other_shares", [True, False])
def test_only_readers_hold_a_lock_together(tmp_path, holder_shares, other_shares):
    path = tmp_path / "job"
    path.write_text("kept")
    with path.open("r+") as holder, path.open("r+") as other:
        lock(holder, shared=holder_shares)
        assert could_lock(other, 0.01, shared=other_shares) == (holder_shares and other_shares)
        assert try_lock(holder), "asking has left a lock behind"
        unlock(holder)
        assert try_lock(other)
    assert path.read_text() == "kept"


@pytest.fixture(params=[errno.ENOSYS, locks.ENOTSUPP], ids=["Lustre", "DVS"])
def no_flock(request, monkeypatch):
    def refuse(*_):
        raise OSError(request.param, "no locks")

    monkeypatch.setattr(fcntl, "flock", refuse)
    locks._warn_without_locks.cache_clear()


def test_without_locks_a_syncer_starts_and_a_later_one_ends_it(tmp_path, no_flock, caplog):
    first, second = RunLock(tmp_path), RunLock(tmp_path)
    second.check()
    with pytest.raises(RuntimeError, match="may not write any more"):
        first.check()
    first.release()
    second.release()
    assert caplog.text.count("has no locks") == 1


def test_without_locks_a_site_is_still_seen_to_run(tmp_path, no_flock, monkeypatch):
    monkeypatch.setattr(background, "PULSE_S", 0.01)
    with background.only_join(tmp_path):
        assert background.is_running(tmp_path)
        with pytest.raises(OutageError, match="runs already"), background.only_join(tmp_path):
            pass
    assert not background.is_running(tmp_path)
    (tmp_path / background.PULSE).write_text("of a killed join")
    monkeypatch.setattr(background, "SILENT_S", 0.01)
    assert not background.is_running(tmp_path)


def test_without_locks_two_builds_of_one_data_set_spare_each_other(tmp_path, no_flock):
    both_build = threading.Barrier(2, timeout=60)

    def build(folder):
        (folder / "data").write_text("whole")
        both_build.wait()
        (folder / MANIFEST).write_text("{}")

    with ThreadPoolExecutor(2) as pool:
        folders = list(pool.map(lambda _: build_once(tmp_path / "set", build), range(2)))
    assert [(folder / "data").read_text() for folder in folders] == ["whole", "whole"]
