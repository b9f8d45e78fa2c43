"""Text reaches a script, and a printed command's folder reaches Hydra, exactly as it was."""

import itertools
import subprocess

import pytest
from hydra.core.override_parser.overrides_parser import OverridesParser
from omegaconf import OmegaConf

from dd_lightning.experiment.settings.site_settings import parse_entry, with_sites
from dd_lightning.launch.commands.run import to_overrides
from dd_lightning.launch.sites.site_file import SiteFile, site_path
from dd_lightning.settings.overrides import setting_as_typed
from dd_lightning.settings.yaml_files import read_stored
from tests.sites import write_run
from tests.unit.test_launch_settings import resolved

pytestmark = pytest.mark.unit
TEXTS = [
    *("???", "${x}", r"\${x}", r"\\${x}", "${", "a\\", "", " a, b ", "$(id)`id`", "k=v", "'\"\\'"),
    *("é 東京 🙂", "a\nb", "null", "no", "1e3", "007", "~", "[a]", "{a: b}", "#", "--l", "--"),
]


def test_a_printed_override_passes_the_shell_and_hydra():
    texts = [*TEXTS, *map("".join, itertools.product(("\\", "${", '"', "'", "?"), repeat=3))]
    line = " ".join(setting_as_typed("key", text) for text in texts)
    said = subprocess.run(["sh", "-c", rf"printf '%s\0' {line}"], capture_output=True, check=True)
    parsed = OverridesParser.create().parse_overrides(said.stdout.decode().split("\0")[:-1])
    config = OmegaConf.create({"keys": [override.value() for override in parsed]})
    assert OmegaConf.to_container(config, resolve=True, throw_on_missing=True)["keys"] == texts


def test_arguments_reach_the_stored_settings_and_a_site(tmp_path):
    write_run(tmp_path, ["a"], *to_overrides(["--sites", "a", "train.py", *TEXTS])[:3])
    assert read_stored(tmp_path / "config.yaml")["task"]["arguments"] == TEXTS
    assert SiteFile.read(site_path(tmp_path, "a")).settings["task"]["arguments"] == TEXTS


def test_a_sites_own_arguments_are_text(tmp_path):
    words = ["050", "no", "1e-3", "null"]
    listed = f"[{', '.join(words)}]"
    assert parse_entry([f"task.arguments={listed}"]) == {"task": {"arguments": words}}
    (file := tmp_path / "sites.yaml").write_text(f"a: {{task.arguments: {listed}}}")
    values = with_sites(resolved(*to_overrides(["--sites", str(file), "train.py"])))
    assert values["launcher"]["sites"]["a"]["task"]["arguments"] == words
