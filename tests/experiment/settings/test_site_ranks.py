"""An explicit `learner.devices` wins over a site's `gpus`, however it was given."""

import pytest
import yaml
from hydra import compose, initialize_config_module

from dd_lightning.errors import SettingError
from dd_lightning.experiment.settings.composing import values_of
from dd_lightning.experiment.settings.site_settings import with_ranks, with_sites
from dd_lightning.experiment.settings.tree import check_settings
from dd_lightning.launch.resuming.extension import with_changes
from dd_lightning.launch.resuming.resumed_changes import with_kept_ranks
from dd_lightning.launch.sites.site_file import settings_of_site, site_path

pytestmark = pytest.mark.unit


def launched(folder, kind, learner):
    (folder / "experiment").mkdir()
    own = {"defaults": [{"override /learner": kind}], "learner": learner}
    (folder / "experiment/own.yaml").write_text(f"# @package _global_\n{yaml.safe_dump(own)}")
    typed = [f"hydra.searchpath=['file://{folder}']", "experiment=own", "launcher=sites"]
    with initialize_config_module("dd_lightning.conf", version_base="1.3"):
        values = values_of(compose("config", typed))
    values["launcher"]["sites"] = {"a": {"gpus": "H100:8"}}
    return check_settings(with_sites(values, typed)).values


@pytest.mark.parametrize("kind", ["single", "ddp", "fsdp", "fsdp2"])
@pytest.mark.parametrize("is_given", [False, True])
def test_a_files_value_wins_even_if_it_is_the_presets(tmp_path, kind, is_given):
    preset = 1 if kind == "single" else 2
    values = launched(tmp_path, kind, {"devices": preset} if is_given else {})
    values["launcher"]["sites"]["added"] = with_ranks({"gpus": "H100:8"}, values)
    for name in ("a", "added"):
        assert settings_of_site(values, name)["learner"]["devices"] == (preset if is_given else 8)


@pytest.mark.parametrize(("kind", "devices"), [("single", 1), ("ddp", 2), ("ddp", 8)])
def test_a_resumed_site_keeps_the_ranks_in_its_file(tmp_path, kind, devices):
    stored = launched(tmp_path, kind, {})
    ranks = {"name": kind, "devices": devices}
    file = site_path(tmp_path, "a")
    file.parent.mkdir()
    file.write_text(yaml.safe_dump({"settings": {"learner": ranks}}))
    resumed = with_changes(stored, with_kept_ranks(tmp_path, stored, {}))
    assert settings_of_site(resumed, "a")["learner"].items() >= ranks.items()
    typed = {"launcher.sites.a.learner.devices": 4}
    assert with_kept_ranks(tmp_path, stored, typed) == typed


@pytest.mark.parametrize("name", ["ddp", "fsdp2"])
def test_a_strategys_name_alone_leaves_the_ranks_to_the_sites_gpus(tmp_path, name):
    learner = settings_of_site(launched(tmp_path, "single", {"name": name}), "a")["learner"]
    assert (learner["name"], learner["devices"]) == (name, 8)


def test_a_site_with_fewer_gpus_than_the_runs_ranks_uses_those_that_it_has(tmp_path):
    values = launched(tmp_path, "fsdp2", {"devices": 6})
    values["launcher"]["sites"]["small"] = with_ranks({"gpus": "A100:4"}, values)
    learners = [settings_of_site(values, name)["learner"] for name in ("a", "small")]
    assert [(each["name"], each["devices"]) for each in learners] == [("fsdp2", 6), ("fsdp2", 4)]


def test_a_learners_file_without_devices_is_refused(tmp_path):
    (tmp_path / "learner").mkdir()
    (tmp_path / "learner/own.yaml").write_text("name: ddp\n")
    with pytest.raises(SettingError, match="devices"):
        launched(tmp_path, "own", {})
