"""A package of an extra that is missing is one line, which names the extra."""

import re
import sys
import tomllib

import pytest
from hydra import compose, initialize_config_module
from hydra.core.config_store import ConfigStore
from hydra.core.plugins import Plugins
from hydra.errors import MissingConfigException

from dd_lightning import cli
from dd_lightning.experiment.settings.refusals import one_line
from dd_lightning.extras import EXTRAS, how_to_install, missing_extra
from tests.pages import PAGES, ROOT

pytestmark = pytest.mark.unit


def test_the_table_names_extras_that_exist():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    assert EXTRAS.keys() <= project["optional-dependencies"].keys()


def test_pages_and_messages_name_extras_that_exist():
    extras = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"][
        "optional-dependencies"
    ]
    forms = (
        r"(?:dd.lightning|PATH|['\" ]\.)\[([a-z, ]+)\]",  # as pip takes them
        r"\bextra `(\w+)`",
        r"\brequire\([^,\n]+, [^,\n]+, \"(\w+)\"\)",
    )
    files = [*PAGES, ROOT / "CONTRIBUTING.md", ROOT / "Makefile", ROOT / "docs/deploy/Dockerfile"]
    for folder in ("dd_lightning", "tasks", "conf", "scripts"):
        files += [one for one in (ROOT / folder).rglob("*") if one.suffix in (".py", ".yaml")]
    named = {
        name.strip(): file
        for file in files
        for form in forms
        for found in re.findall(form, file.read_text())
        for name in found.split(",")
    }
    assert {"kit", "text", "hf", "data", "metrics"} <= named.keys()
    assert {name: file for name, file in named.items() if name not in extras} == {}


def test_a_command_says_it_in_one_line(monkeypatch, capsys, tmp_path):
    (tmp_path / "needy.py").write_text("import pandas")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setitem(sys.modules, "pandas", None)
    monkeypatch.setitem(cli.COMMANDS, "needy", ("needy", ""))
    assert cli.main(["needy"]) == 2
    told = "the package pandas is missing; do: pip install 'dd-lightning[kit]'\n"
    assert capsys.readouterr().err == told


@pytest.mark.parametrize(
    "choice", ["experiment=benchmark", "hydra/launcher=submitit_slurm", "hydra/sweeper=optuna"]
)
def test_a_missing_plugin_of_hydra_names_its_extra(monkeypatch, choice):
    Plugins.instance()  # registers the choices of all that are installed
    groups = ConfigStore.instance().repo["hydra"]
    for group in ("launcher", "sweeper"):
        monkeypatch.setitem(groups, group, {"basic.yaml": groups[group]["basic.yaml"]})
    with (
        initialize_config_module("dd_lightning.conf", version_base="1.3"),
        pytest.raises(MissingConfigException) as refused,
    ):
        compose("config", [choice])
    assert one_line(refused.value).endswith("pip install 'dd-lightning[sweep]'")


def test_causes_are_followed_and_other_imports_keep_their_traceback():
    wrapped = RuntimeError()
    wrapped.__cause__ = ModuleNotFoundError(name="peft")
    assert "[hf]" in missing_extra(wrapped)
    assert missing_extra(ModuleNotFoundError(name="a_users_own")) is None


def test_aim_is_not_advised_where_it_cannot_be_installed(monkeypatch):
    monkeypatch.setattr(sys, "version_info", (3, 13, 0))
    assert "logger=tensorboard" in how_to_install("aim")


def test_the_version(capsys):
    assert cli.main(["--version"]) == 0
    version = capsys.readouterr().out.split()[1]
    heading = "Unreleased" if ".dev" in version else version
    assert f"\n## {heading}" in (ROOT / "CHANGELOG.md").read_text()
