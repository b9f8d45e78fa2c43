"""What the command line says: its grouped help, its arguments' sentences, and its warnings."""

import re
import subprocess
import sys

import pytest

from dd_lightning.cli import COMMANDS, GROUPS, usage
from tests.pages import DOCS

pytestmark = pytest.mark.unit


def test_each_command_is_in_one_group():
    assert sorted(name for names in GROUPS.values() for name in names) == sorted(COMMANDS)
    assert "\nTrain:\n  run " in usage()


def test_each_argument_is_explained_in_sentences():
    meanings = re.findall(r"(?m)^\| `.*?` \| (.*) \|$", (DOCS / "commands.md").read_text())
    assert len(meanings) > 100
    assert [text for text in meanings if not re.fullmatch(r"[A-Z].*\.", text)] == []


@pytest.mark.integration
@pytest.mark.virtual
def test_a_warning_about_a_setting_names_no_source_file(tmp_path):
    settings = ["network=us_eu", "++network.links.default.rtt_ms=500"]
    command = [sys.executable, "-m", "dd_lightning.cli", "estimate", "--parameters=1e6", *settings]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=True)
    assert re.search(r"(?m)^warning: .*default", done.stderr), done.stderr
    assert "dd_lightning/lab" not in done.stderr
