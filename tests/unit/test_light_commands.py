"""Commands answer at once: what they need of us imports neither torch nor Lightning."""

from __future__ import annotations

import subprocess
import sys

import pytest

pytestmark = pytest.mark.unit
CHECK = """
import sys
{code}
heavy = {{"torch", "lightning", "pytorch_lightning", "pandas", "matplotlib"}} & sys.modules.keys()
assert not heavy, heavy
"""
HELP = """
import contextlib
from dd_lightning.cli import COMMANDS, main
for name in COMMANDS:
    with contextlib.suppress(SystemExit):
        assert not main([name, "--help"]), name
    assert "torch" not in sys.modules, name
"""
SETTINGS = """
from hydra import compose, initialize_config_module
from omegaconf import OmegaConf
from dd_lightning.launch.commands import launch
from dd_lightning.launch.commands import run
from dd_lightning.experiment.settings.tree import check_settings
from dd_lightning.experiment.running.view import open_view
from dd_lightning.launch.local import run_locally
with initialize_config_module("dd_lightning.conf", version_base="1.3"):
    config = compose("config", ["experiment=demo", "chaos=kill_learner"])
check_settings(OmegaConf.to_container(config, resolve=True))
"""


@pytest.mark.parametrize(
    "code",
    [
        HELP,
        SETTINGS,
        "from dd_lightning.cli import main; main(['doctor'])",
        "from dd_lightning.cli import main; main(['status', 'tcp://127.0.0.1:9'])",
        "from dd_lightning.tasks.text.prepare import TextData; TextData().folder()",
    ],
    ids=["help", "launch", "doctor", "status", "text"],
)
def test_nothing_heavy_is_imported(code):
    command = [sys.executable, "-c", CHECK.format(code=code)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60)
    assert done.returncode == 0, done.stderr


def test_the_quick_help_of_launch_is_hydras():
    command = [sys.executable, "-m", "dd_lightning.cli", "launch", "--help"]
    quick, hydras = (
        subprocess.check_output([*command, *more], timeout=120) for more in ([], ["seed=0"])
    )
    assert quick == hydras


@pytest.mark.parametrize("name", ["export", "estimate"])
def test_a_command_that_needs_torch_imports_no_framework_and_no_compiler(name):
    code = f"""
import importlib, sys
from dd_lightning.cli import COMMANDS
importlib.import_module(COMMANDS["{name}"][0])
heavy = {{"lightning", "pytorch_lightning", "torch._dynamo", "numba"}} & sys.modules.keys()
assert not heavy, heavy
"""
    subprocess.run([sys.executable, "-c", code], check=True, timeout=120)
