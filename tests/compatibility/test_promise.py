"""What the last release's manual shows still works, and the packages export nothing else."""

import contextvars
import importlib
import json
import re
import tomllib
from pathlib import Path

import pytest

from dd_lightning.cli import main
from tests.compatibility import manual
from tests.compatibility.promises import KINDS, fault_of
from tests.pages import ROOT

HERE = Path(__file__).parent
SHOWN = json.loads((HERE / "manual.json").read_text())
LISTED = tomllib.loads((HERE / "breaks.toml").read_text())
BREAKS = LISTED.get("break", [])
COSTLY = ("setting",)  # Hydra composes dozens of configurations.


def excused(kind):
    entries = [entry for step in BREAKS for entry in step.get(kind, [])]
    return {*entries, *(LISTED["rewritten"] if kind == "program" else ())}


@pytest.mark.parametrize(
    "kind",
    [
        pytest.param(kind, marks=pytest.mark.integration if kind in COSTLY else pytest.mark.unit)
        for kind in KINDS
    ],
)
def test_what_the_manual_showed_works_unless_it_is_listed(kind):
    faults = {entry: fault for entry in SHOWN[kind] if (fault := fault_of(kind, entry))}
    broken = [f"{entry}: {fault}" for entry, fault in faults.items() if entry not in excused(kind)]
    assert SHOWN[kind] and not broken, "\n".join(["Mend these, or see breaks.toml:", *broken])
    assert excused(kind) <= faults.keys(), "breaks.toml lists what works, or was never shown"


@pytest.mark.unit
def test_each_break_has_its_step_in_the_changelog():
    newest = (ROOT / "CHANGELOG.md").read_text().split("\n## ")[1]
    for listed in BREAKS:
        assert listed.keys() <= {"changelog", *KINDS}
        entries = [entry for entry in newest.split("\n- ") if listed["changelog"] in entry]
        assert entries and "*Step:*" in entries[0], listed["changelog"]


@pytest.mark.unit
@pytest.mark.parametrize(
    ("kind", "entry"),
    [
        ("name", "dd_lightning.algorithm.never_there"),
        ("name", "dd_lightning.algorithm.token_weight(steps tokens)"),
        ("name", "dd_lightning.algorithm.token_weight(tokens steps=)"),
        ("name", "dd_lightning.algorithm.token_weight(tokens steps **options)"),
        ("name", "dd_lightning.Learner(model optimizer * never_there= **options)"),
        ("flag", "never-there"),
        ("flag", "export --never-there"),
        ("flag", "launch --never-there"),
        ("choice", "network=never_there"),
        ("setting", "algorithm.never_there"),
        ("setting", "algorithm.merge=never_there"),
        ("setting", "+study.never_there=1"),
        ("setting", "+task.data.never_there=1"),
        ("syncer_setting", "never_there"),
        ("variable", "DD_NEVER_THERE"),
        ("event", "merge never_there"),
        ("script", "scripts/never_there.py"),
        ("program", "README.md 00000000"),
    ],
)
def test_a_break_is_noticed(kind, entry):
    assert fault_of(kind, entry)


@pytest.mark.unit
def test_launch_accepts_its_own_flag_beside_hydras(monkeypatch, capsys):
    monkeypatch.setattr("sys.argv", [])
    assert contextvars.copy_context().run(main, ["launch", "--details", "--cfg", "job"]) == 0
    assert "learners:" in capsys.readouterr().out


def packages():
    for top in ("dd_lightning", "dd_lightning.tasks"):
        root = Path(importlib.import_module(top).__file__).parent
        for file in sorted(root.rglob("__init__.py")):
            yield importlib.import_module(".".join([top, *file.parent.relative_to(root).parts]))


@pytest.mark.unit
def test_the_packages_export_only_what_todays_manual_shows():
    texts = manual.pages(ROOT).values()
    code = [part for text in texts for part in (*manual.quoted(text), *manual.blocks(text, r"\w+"))]
    shown = set(re.findall(r"\w+", " ".join(code)))
    exported = {
        f"{package.__name__}.{name}"
        for package in packages()
        for name in getattr(package, "__all__", ())
        if name not in shown
    }
    assert not exported, "Import these from their modules, or show them in the manual."


@pytest.mark.unit
def test_every_name_of_todays_manual_is_exported():
    faults = {entry: fault_of("name", entry) for entry in manual.names(ROOT)}
    assert {entry: fault for entry, fault in faults.items() if fault} == {}
