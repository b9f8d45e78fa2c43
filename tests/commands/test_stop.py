"""A stop lets the learners go only once the run is saved, and says what is missing."""

import errno
import os
import signal
from pathlib import Path

import pytest

from dd_lightning.commands import stop
from dd_lightning.syncer import command
from dd_lightning.syncer.folder import Disk
from dd_lightning.syncer.history import read_history
from dd_lightning.syncer.mirror import Mirror
from tests.support.unattended import SETTINGS, Unattended
from tests.syncer_process import END_S

pytestmark = [pytest.mark.integration, pytest.mark.patient, pytest.mark.timeout(600)]
RARE = ("checkpoint_every_s=600", "mirror_every_s=600", "timeouts.shutdown=30")


@pytest.fixture
def run(tmp_path, monkeypatch):
    monkeypatch.setenv("FULL", str(tmp_path / "full"))
    with Unattended(tmp_path) as run:
        run.start_syncers("--mirror", f"{run.folder}/store/run", *SETTINGS, *RARE, module=__name__)
        run.start_learners()
        run.until_all_are_merged(epoch=1)
        yield run


def test_a_full_disk_refuses_the_stop_until_it_has_room(run, capsys):
    (run.folder / "full").touch()
    assert stop.main([run.address]) == 1
    assert "Free space" in capsys.readouterr().err
    assert all(one.returncode is None for one in run.learners + run.syncers)
    (run.folder / "full").unlink()
    assert stop.main([run.address]) == 0
    last, said = read_history(run.run_dir / "syncer")[0], capsys.readouterr().out
    assert last.file in said and "copied it to the mirror" in said
    assert last.number[1] == len(run.events("merge"))
    assert (
        Mirror(f"{run.folder}/store/run").contents().copies[0].checkpoint == f"syncer/{last.file}"
    )
    assert [one.wait(END_S) for one in run.learners + run.syncers] == [0, 0, 130]


def test_ctrl_c_on_a_full_disk_leaves_the_learners_training(run):
    (run.folder / "full").touch()
    run.syncers[0].send_signal(signal.SIGINT)
    assert run.syncers[0].wait(END_S) == 1 and "no checkpoint has the last" in run.log
    run.start_syncers("--resume")
    run.until_all_are_merged(epoch=2)


def test_a_stop_fails_if_the_mirror_is_away(run, capsys):
    (run.folder / "store").rename(run.folder / "away")
    (run.folder / "store").touch()
    assert stop.main([run.address]) == 1
    said = capsys.readouterr()
    assert "saved step" in said.out and "the mirror lacks the last checkpoint" in said.err
    assert [one.wait(END_S) for one in run.learners + run.syncers] == [0, 0, 130]


def refuse_while_full(disk):
    if Path(os.environ["FULL"]).exists():
        raise OSError(errno.ENOSPC, "No space left on device")


if __name__ == "__main__":
    Disk.check = refuse_while_full
    raise SystemExit(command.main())
