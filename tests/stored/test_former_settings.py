"""Stored settings that name a class by a former path open, and mean the same class."""

import pkgutil

import pytest

from dd_lightning.algorithm.checks import CODECS, resolve
from dd_lightning.algorithm.codecs import BFloat16Codec
from dd_lightning.protocol.config import SyncerConfig
from dd_lightning.settings.yaml_files import read_stored, write_stored
from dd_lightning.stored.settings import FORMER_EXPORTS, migrate_given, migrate_settings
from dd_lightning.syncer.folder import Started
from dd_lightning.syncer.mirror_seal import code_in
from dd_lightning.syncer.opening import open_run
from dd_lightning.syncer.resuming import continued
from dd_lightning.syncer.settings import parse

pytestmark = pytest.mark.unit
THEN = {
    "codec": {"_target_": "dd_lightning.algorithm.BFloat16Codec"},
    "fragmentation": {"_target_": "dd_lightning.algorithm.Strided"},
}


def test_every_former_export_in_a_stored_file_is_imported(tmp_path):
    file = tmp_path / "config.yaml"
    write_stored(file, {"task": {"all": [{"_target_": path} for path in FORMER_EXPORTS]}})
    for task in (read_stored(file)["task"], open_run(file.parent).settings["task"]):
        names = [pkgutil.resolve_name(one["_target_"]).__name__ for one in task["all"]]
        assert names == [path.rpartition(".")[2] for path in FORMER_EXPORTS]


@pytest.mark.parametrize("given", [{}, {"algorithm": THEN}])
def test_a_run_resumes_with_the_codec_and_the_fragmenter_that_it_had(given):
    before = SyncerConfig.load({"learners": 2}).to_dict() | {"max_message_mib": None}
    del before["format"]
    before["algorithm"] |= THEN
    algorithm = continued(migrate_settings(before), migrate_given(given)).algorithm
    assert isinstance(resolve("codec", algorithm.codec, CODECS), BFloat16Codec)
    assert algorithm.fragmentation == "strided"


def test_a_mirror_with_former_paths_names_the_same_code_as_the_migrated_folder(tmp_path):
    write_stored(tmp_path / "syncer.yaml", {"algorithm": THEN})
    assert code_in(THEN) == code_in(read_stored(tmp_path / "syncer.yaml")) != set()


def test_what_an_earlier_start_was_given_is_migrated_beside_a_file_of_today(tmp_path):
    """A further syncer has stored its `--config`, which a resume with changes writes anew."""
    (folder := tmp_path / "shard-1-of-2" / "syncer").mkdir(parents=True)
    Started("r", 0.0, {"algorithm": {"auto_version": 2}, "max_message_mib": 9}).write(folder)
    write_stored(file := tmp_path / "syncer.yaml", SyncerConfig(learners=3).to_dict())
    settings = parse(["--run-dir", str(tmp_path), "--config", str(file), "--shard", "1/2"])
    assert settings.resume and settings.config.learners == 3


def test_a_former_key_is_migrated_in_a_file_but_refused_when_typed(tmp_path):
    (tmp_path / "syncer.yaml").write_text("algorithm: {auto_version: 2}")
    folder = ["--run-dir", str(tmp_path / "run")]
    assert (
        parse([*folder, "--config", str(tmp_path / "syncer.yaml")]).config == parse(folder).config
    )
    with pytest.raises(ValueError, match="auto_version"):
        parse([*folder, "algorithm.auto_version=2"])
