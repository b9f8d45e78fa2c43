"""docs/configuration.md says what the YAML files and the code say, and explains every key."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
import yaml
from configuration_reference import configuration_reference, keys_of, written_meanings
from hydra import compose, initialize_config_module
from omegaconf import OmegaConf

pytestmark = pytest.mark.unit
ROOT = Path(__file__).parents[2]


def test_the_page_is_what_the_script_writes():
    written = (ROOT / "docs" / "configuration.md").read_text()
    told = "docs/configuration.md is old: run python scripts/configuration_reference.py"
    assert written == configuration_reference(ROOT / "conf"), told


def test_no_description_outlives_its_key():
    page = (ROOT / "docs" / "configuration.md").read_text()
    assert not [name for name in written_meanings() if f"| `{name}` |" not in page]


def test_a_key_that_tasks_share_stands_once_and_none_is_lost():
    page = (ROOT / "docs" / "configuration.md").read_text()
    assert page.count("`task.module.peak_tflops`") == 1
    for file in (ROOT / "conf" / "task").glob("*.yaml"):
        for key in keys_of(file):
            name = f"`task.{key.name}"
            assert f"{name}` | `{key.default}`" in page or f"{name}={key.default}`" in page


def test_the_defaults_are_those_of_a_run_and_keys_without_a_file_are_there():
    page = configuration_reference(ROOT / "conf")
    with initialize_config_module("dd_lightning.conf", version_base="1.3"):
        run = OmegaConf.to_container(compose("config"))
    for group in ("algorithm", "network"):
        for name, value in run[group].items():
            printed = re.search(rf"`{group}\.{name}(?:` \| `|=)(.*?)`", page)[1]
            assert yaml.safe_load(printed) == value, name
    for name in ("token_dtype", "caption_column", "final_ratio", "merge_threads", "insecure"):
        assert re.search(rf"[`.]{name}[`=]", page), name


def test_comments_are_found_beside_above_and_below(tmp_path):
    file = tmp_path / "one.yaml"
    file.write_text(
        "# head\n"
        "a: 1  # beside\n"
        "# above\n"
        "b: {c: 2}\n"
        "d:\n"
        "  e: null      # beside,\n"
        "               # and below\n"
        "  f: [1,\n"
        "      2]\n"
        "defaults: [x]\n"
    )
    found = [(key.name, key.default, key.meaning) for key in keys_of(file)]
    assert found == [
        ("a", "1", "beside"),
        ("b", "{c: 2}", "above"),
        ("d.e", "null", "beside, and below"),
        ("d.f", "[1, 2]", ""),
    ]
