"""Settings of every release open in today's form, with the values that their run had."""

import functools
import tarfile
from pathlib import Path

import pytest
import yaml

from dd_lightning.errors import SettingError
from dd_lightning.experiment.settings.experiment import Experiment
from dd_lightning.protocol.config import SyncerConfig
from dd_lightning.settings.reading import read_struct
from dd_lightning.stored.settings import FORMAT, migrate_settings

pytestmark = pytest.mark.unit
RELEASES = Path(__file__).parents[1] / "compatibility" / "releases"
ARCHIVES = {
    "0.1.0": "fa583a8",
    "0.2.0": "0c1b5d9",
    "0.5.0": "3d5656c.thin",
    "0.8.0": "d407673.thin",
    "0.9.0": "519c8c0.kit",
    "0.10.0": "c7ae7a7.kit",
}


@functools.cache
def stored(release):
    """Return the `config.yaml` and the `syncer.yaml` of a task's launch."""
    with tarfile.open(RELEASES / f"{ARCHIVES[release]}.tar.xz") as archive:
        folder = min(name for name in archive.getnames() if name.endswith("/syncer.yaml"))[:-11]
        files = (archive.extractfile(folder + name) for name in ("config.yaml", "syncer.yaml"))
        return tuple(map(yaml.safe_load, files))


@pytest.mark.parametrize("release", ARCHIVES)
def test_both_files_of_a_run_agree_once_they_are_migrated(release):
    launch, syncer = map(migrate_settings, stored(release))
    if "script" in launch["task"]:
        launch["task"]["script"] = "-m"  # its file is not here
    assert launch["format"] == syncer["format"] == FORMAT
    assert migrate_settings(launch) == launch and migrate_settings(syncer) == syncer
    of_launch, own = read_struct(Experiment, launch).syncer, SyncerConfig.load(syncer)
    for name in ("algorithm", "checkpoint_history", "mirror_every_s", "merge_threads"):
        assert getattr(of_launch, name) == getattr(own, name)


def test_a_run_that_lacks_a_key_gets_the_value_that_it_ran_with():
    launch = migrate_settings(stored("0.2.0")[0])
    assert "clock" not in stored("0.2.0")[0]["algorithm"]
    syncer = read_struct(Experiment, launch).syncer
    assert (syncer.algorithm.clock, syncer.checkpoint_history) == ("own", 0)
    assert launch["network"]["connections"] is None
    data = {"_target_": "dd_lightning.tasks.streaming.TextDataModule"}
    streamed = migrate_settings(stored("0.2.0")[0] | {"task": {"data": data}})
    assert streamed["task"]["data"]["order"] == "sequential"
    assert "order" not in migrate_settings(launch | {"task": {"data": data}})["task"]["data"]


@pytest.mark.parametrize(
    ("release", "expected"), [("0.5.0", ("adaptive", "mix")), ("0.8.0", ("auto", "auto"))]
)
def test_a_former_auto_gets_its_nearest_explicit_settings(release, expected):
    then = stored(release)[1]["algorithm"]
    assert (then["merge"], then["apply"]) == ("auto", "auto")
    now = migrate_settings(stored(release)[1])["algorithm"]
    assert (now["merge"], now["apply"]) == expected and now["outer"] == then["outer"]
    assert "auto_version" not in now


def test_settings_of_a_later_release_are_refused():
    later = SyncerConfig().to_dict() | {"format": FORMAT + 1}
    with pytest.raises(SettingError, match="upgrade dd-lightning"):
        migrate_settings(later)
