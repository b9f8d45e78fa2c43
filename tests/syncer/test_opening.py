"""`open_run` finds a run's files, knows a user's from the run's, and only reads."""

import tarfile
from pathlib import Path

import pytest

from dd_lightning.cli import main
from dd_lightning.errors import SettingError
from dd_lightning.launch.commands import launch
from dd_lightning.syncer.mirror import Mirror
from dd_lightning.syncer.opening import open_run
from tests.syncer.test_mirror import FIRST, Site, after

pytestmark = pytest.mark.unit
RELEASES = Path(__file__).parents[1] / "compatibility" / "releases"


def contents(folder):
    return {path: path.is_file() and path.read_bytes() for path in folder.rglob("*")}


@pytest.mark.parametrize("text", ["- a list", "a: !!python/name:os.name", "lr: 0.1"])
def test_a_config_of_the_user_is_not_the_runs(tmp_path, capsys, text):
    (tmp_path / "config.yaml").write_text(text)
    assert open_run(tmp_path).settings == {}
    with pytest.raises(SystemExit):
        launch.main([f"hydra.run.dir={tmp_path}"])
    assert "would overwrite config.yaml" in capsys.readouterr().err
    assert (tmp_path / "config.yaml").read_text() == text


def test_a_damaged_config_of_a_run_is_named(tmp_path):
    (tmp_path / "syncer.yaml").touch()
    (tmp_path / "config.yaml").touch()
    with pytest.raises(SettingError, match=r"config\.yaml .*put back"):
        _ = open_run(tmp_path).settings


@pytest.mark.parametrize("release", ["d407673", "519c8c0"])
def test_commands_that_read_change_nothing(tmp_path, release):
    with tarfile.open(RELEASES / f"{release}.shards.tar.xz") as archive:
        archive.extractall(tmp_path, filter="tar")
    run = tmp_path / "shards"
    before = contents(run)
    export = ["export", str(run), "--format", "state_dict", "--out", str(tmp_path / "model.pt")]
    assert main(export) == main([*export, "--step", "0"]) == main([*export, "--cut", "c1"]) == 0
    assert main(["rollback", str(run), "--to-step", "0", "--into", str(tmp_path / "branch")]) == 0
    assert open_run(run).syncers == 2 and contents(run) == before


def test_a_folder_is_compared_with_its_mirror(tmp_path):
    site = Site(tmp_path)
    FIRST.write(site.run / "syncer")
    site.write(1)
    current = open_run(site.run, site.url)
    assert not (current.is_superseded or current.lacking or current.past().is_mirror_ahead)
    assert open_run(site.empty, site.url).past().is_mirror_ahead
    site.fetch()
    Mirror(site.url).copy(site.empty, after(FIRST, 2000, FIRST), keep=2)
    assert open_run(site.run, site.url).is_superseded
    assert open_run(site.run, str(tmp_path / "away")).is_superseded
