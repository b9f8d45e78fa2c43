"""How `make` finds a Python and keeps its environment. The Pythons are stand-ins."""

import os
import re
import shutil
import subprocess
import tomllib
from importlib.metadata import distributions
from itertools import product

import pytest
from packaging.requirements import Requirement
from packaging.specifiers import SpecifierSet
from packaging.utils import canonicalize_name

from tests.pages import ROOT

pytestmark = pytest.mark.unit
FIT = """case "$*" in
  -V) echo Python {};;
  "-m venv --clear "*) rm -rf "$4"; mkdir -p "$4/bin"; cp "$0" "$4/bin/python";;
  "-m pip "*--editable*) echo "$*" >> installs; test ! -e offline;;
esac"""


class Clone:
    def __init__(self, folder):
        self.folder = folder
        for name in ("Makefile", "pyproject.toml", "constraints.txt", ".python-version"):
            shutil.copy(ROOT / name, folder)
        for name in ("python", "python3", "python3.12", "python3.14", "python3.15"):
            self.program(f"bin/{name}", "exit 1")
        self.program("bin/python3.13", FIT.format("3.13"))

    def program(self, name, body):
        path = self.folder / name
        path.parent.mkdir(exist_ok=True)
        path.write_text(f"#!/bin/sh\n{body}\n")
        path.chmod(0o755)

    def make(self, *words, fails=False):
        env = {"PATH": f"{self.folder}/bin:{os.environ['PATH']}"}
        done = subprocess.run(
            ["make", *words], cwd=self.folder, env=env, capture_output=True, text=True
        )
        assert bool(done.returncode) == fails, done
        return done.stderr.splitlines()[0] if fails else done.stdout

    @property
    def installs(self):
        return (self.folder / "installs").read_text().splitlines()


@pytest.fixture
def clone(tmp_path):
    return Clone(tmp_path)


def test_extras_are_installed_once_and_again_when_the_versions_change(clone):
    assert "with Python 3.13" in clone.make("install-kit")
    assert clone.make("install-kit") == ""
    (install,) = clone.installs
    assert "--constraint constraints.txt" in install and install.endswith(".[kit]")
    (clone.folder / "constraints.txt").write_text("torch==2.9.0")
    clone.make("install-kit", "install-dev", "install-test")  # `dev` has all the others
    assert len(clone.installs) == 3


def test_the_python_that_the_project_names_is_preferred(clone):
    for name, version in (("python3", "3.15"), ("python3.14", "3.14")):
        clone.program(f"bin/{name}", FIT.format(version))
    assert "with Python 3.14" in clone.make("install-kit")


def test_a_failed_install_is_repeated(clone):
    (clone.folder / "offline").touch()
    clone.make("install-kit", fails=True)
    (clone.folder / "offline").unlink()
    clone.make("install-kit")
    assert len(clone.installs) == 2


def test_a_broken_environment_or_one_of_another_python_is_replaced(clone):
    clone.make("install-kit")
    clone.program(".venv/bin/python", "exit 1")
    assert "Making a new .venv" in clone.make("install-kit")
    clone.program("my python", FIT.format("3.12"))
    assert "with Python 3.12" in clone.make("install-kit", "PYTHON=./my python")
    assert len(clone.installs) == 3


def test_a_refusal_is_one_line_and_deletes_nothing(clone):
    clone.make("install-kit")
    assert "Python 3.12 or newer" in clone.make("demo", "PYTHON=python3", fails=True)
    assert "name another folder" in clone.make("demo", "VENV=bin", fails=True)
    assert clone.make("install-kit") == ""
    clone.program("bin/uname", "echo Darwin")
    assert "needs Linux, and this is Darwin" in clone.make("demo", fails=True)


@pytest.mark.parametrize("jobs", [1, 2])
@pytest.mark.parametrize(
    ("part", "marks"), [("light", "unit or"), ("serial", "not ("), ("parallel", "(unit or")]
)
def test_a_failed_part_fails_all_tests_and_the_other_parts_still_run(clone, jobs, part, marks):
    clone.program("pytest", f'echo "$2" >> parts; case "$2" in "{marks}"*) exit 1;; esac')
    clone.make("install-dev")
    clone.program(".venv/bin/ruff", "exit 0")
    said = clone.make("test-all", "PYTEST=./pytest", f"JOBS={jobs}", fails=True)
    assert said == f"These parts of test-all failed: {part}"
    expressions = (clone.folder / "parts").read_text().splitlines()
    for has in product((False, True), repeat=4):
        marked = dict(zip(("unit", "property", "virtual", "patient"), has, strict=True))
        assert sum(eval(one, {}, marked) for one in expressions) == 1, marked


def test_each_requirement_has_a_tested_version_that_it_allows():
    lines = (ROOT / "constraints.txt").read_text().splitlines()[1:]
    assert all(re.fullmatch(r"[\w.-]+==[\w.]+", line) for line in lines)  # so none names a host
    tested = {canonicalize_name(line.split("==")[0]): line.split("==")[1] for line in lines}
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    for group in (project["dependencies"], *project["optional-dependencies"].values()):
        for one in map(Requirement, group):
            if one.name not in ("dd-lightning", "aim"):  # the tested Python cannot install Aim
                assert tested[canonicalize_name(one.name)] in one.specifier


def test_each_installed_tested_version_allows_the_lowest_python():
    """With a pin that needs a later Python, pip searches for many minutes before it fails."""
    pins = (line.split("==") for line in (ROOT / "constraints.txt").read_text().splitlines()[1:])
    tested = {(canonicalize_name(name), version) for name, version in pins}
    for one in (installed.metadata for installed in distributions()):
        if (canonicalize_name(one["Name"]), one["Version"]) in tested:
            needed = SpecifierSet(one.get("Requires-Python", ""))
            assert "3.12.1" in needed, f"pin an older {one['Name']} in constraints.txt"
