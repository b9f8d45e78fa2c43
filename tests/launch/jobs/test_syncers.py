"""What `syncers=N` makes of ports, folders, site files and jobs. Nothing is started."""

from pathlib import Path
from unittest.mock import Mock

import pytest

from dd_lightning.errors import SettingError
from dd_lightning.experiment.running.configs import write_configs
from dd_lightning.experiment.settings.tree import check_settings
from dd_lightning.launch.clusters.exit_codes import code_file
from dd_lightning.launch.clusters.head import HeadPlace
from dd_lightning.launch.clusters.syncer_job import syncer_options
from dd_lightning.launch.jobs.syncers import syncer_arguments
from dd_lightning.launch.sites import syncer_file
from dd_lightning.syncer.settings import parse
from dd_lightning.transport.keys import load_syncer_keys
from tests.sites import settings_of, write_run
from tests.unit.test_launch_settings import resolved

pytestmark = pytest.mark.unit


def test_each_has_its_ports_and_its_folder(tmp_path):
    words = ("launcher.listen=tcp://127.0.0.1:29400", "launcher.metrics=127.0.0.1:9400")
    settings = check_settings(resolved("launcher=slurm", "logger=tensorboard", "syncers=2", *words))
    write_configs(settings, tmp_path)
    first, second = (parse(syncer_arguments(settings, tmp_path, index, False)) for index in (0, 1))
    assert (first.run_dir, second.run_dir) == (tmp_path, tmp_path / "shard-1-of-2")
    assert (first.config.part, second.config.part) == ((0, 2), (1, 2))
    assert second.listen == "tcp://127.0.0.1:29402" and second.metrics.port == 9401
    assert first.loggers and not second.loggers


def test_a_site_file_has_all_addresses(tmp_path):
    mapped = "tcp://a.example:443,tcp://b.example:443"
    files = write_run(tmp_path, {"oslo": {}, "rome": {"address": mapped}}, "syncers=2")
    assert files["oslo"].address == "tcp://home.example:29400,tcp://home.example:29402"
    assert files["rome"].address == mapped
    with pytest.raises(SettingError, match="those of all 2"):
        files["oslo"].overridden({"address": f"{mapped},tcp://c.example:443"})


@pytest.mark.parametrize("words", ["syncers=0", "syncers=2 algorithm=diloco"])
def test_what_cannot_work_is_refused(words):
    with pytest.raises(SettingError, match=r"^syncers is"):
        check_settings(resolved(*words.split()))


def test_a_site_that_dials_the_first_syncer_elsewhere_keeps_the_other_machines(tmp_path):
    sites = {"oslo": {}, "rome": {"address": "tcp://gate.example:443"}}
    files = write_run(tmp_path, sites, "syncers=2", "launcher.other_syncers=['tcp://b.example:7']")
    assert files["oslo"].address == "tcp://home.example:29400,tcp://b.example:7"
    assert files["rome"].address == "tcp://gate.example:443,tcp://b.example:7"
    assert "other_syncers" not in files["oslo"].settings["launcher"]  # older sites refuse the key


def test_a_job_asks_for_the_memory_of_its_part():
    one, four = (
        check_settings(resolved("launcher=ray", "launcher.parameters=7e9", f"syncers={count}"))
        for count in (1, 4)
    )
    assert syncer_options(four, 1)["memory"] < syncer_options(one)["memory"] / 2


def test_a_job_that_has_failed_for_good_fails_the_run(tmp_path):
    head = HeadPlace(check_settings(resolved("launcher=slurm", "syncers=3")), tmp_path, print)
    (tmp_path / "jobs").mkdir()
    code_file(tmp_path, "syncer 1").touch()
    code_file(tmp_path, "learner 0").write_text("0")
    head.sleep(0)
    assert head.expects_learners()
    code_file(tmp_path, "syncer 2").write_text("1\n")
    with pytest.raises(OSError, match="syncer 2 has ended with exit code 1"):
        head.sleep(0)


def test_the_head_expects_learners_until_all_jobs_have_ended_also_added_ones(tmp_path):
    head = HeadPlace(check_settings(resolved("launcher=slurm", "learners=1")), tmp_path, print)
    (tmp_path / "jobs").mkdir()
    code_file(tmp_path, "learner 0").write_text("1")
    with pytest.raises(OSError, match="every learner has failed"):
        head.expects_learners()
    for text, expects in (("", True), ("0\n", False)):
        code_file(tmp_path, "learner 7").write_text(text)
        assert head.expects_learners() == expects


def test_a_further_syncer_can_read_the_keys_that_join_gives_it(tmp_path, monkeypatch):
    words = ("syncers=2", "launcher.other_syncers=['tcp://127.0.0.2:7']")
    write_run(tmp_path, ["oslo"], *words)
    syncer_file.write_syncer_files(tmp_path, settings_of(["oslo"], *words))
    monkeypatch.setattr(syncer_file, "Child", child := Mock())
    child.return_value.configure_mock(exit_code=lambda: 0, ending=str, bytes_moved=lambda: (0, 0))
    assert syncer_file.run_syncer(tmp_path / "sites/syncer-1.key", tmp_path / "far", [], True) == 0
    command = child.call_args.args[1]
    key, allow = (Path(command[command.index(flag) + 1]) for flag in ("--key", "--allow"))
    assert load_syncer_keys(key, allow).public
