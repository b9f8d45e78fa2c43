"""A module's released name works for imports, `_target_`s, pickles and `python -m`."""

import importlib
import pickle
import subprocess
import sys

import pytest
from hydra.utils import get_class

from dd_lightning.compatibility.moved_modules import HOMES
from dd_lightning.learner.loops.fabric import FabricStrategy

pytestmark = pytest.mark.integration


def test_both_names_give_one_module():
    for former, home in HOMES.items():
        module = importlib.import_module(former)
        package, _, name = former.rpartition(".")
        assert module is sys.modules[home] is getattr(sys.modules[package], name)
        assert module.__spec__.name == home


def test_targets_and_pickles_find_their_class():
    assert get_class("dd_lightning.learner.fabric.FabricStrategy") is FabricStrategy
    assert pickle.loads(b"cdd_lightning.learner.fabric\nFabricStrategy\n.") is FabricStrategy


def test_a_stored_batch_script_gets_the_same_answer():
    def answer_of(module):
        command = [sys.executable, "-m", module, "3", "2", "137:600"]
        return subprocess.check_output(command, text=True, timeout=60)

    former = "dd_lightning.lab.launch.restarts"
    assert answer_of(former) == answer_of(HOMES[former]) != ""


def test_the_former_name_is_an_attribute_of_its_package():
    program = "import dd_lightning.lab.launch as launch; print(launch.restarts.__name__)"
    name = subprocess.check_output([sys.executable, "-c", program], text=True, timeout=60)
    assert name.strip() == HOMES["dd_lightning.lab.launch.restarts"]
