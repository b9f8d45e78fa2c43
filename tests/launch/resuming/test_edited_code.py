"""Which edits of a user's code are noticed, and how a sweep and its table keep them apart."""

import sys
from types import ModuleType

import pytest

from dd_lightning.experiment.running.course import Outcome
from dd_lightning.lab.report.code_versions import record_code, version_names
from dd_lightning.launch.commands import launch as app
from dd_lightning.launch.resuming.own_code import own_code, reread_code
from tests.lab.report.test_fair_studies import add_run, read
from tests.sweeps import MadeUpRuns

pytestmark = pytest.mark.unit
FILES = {
    "mine/__init__.py": "",
    "mine/task.py": "import torch, json\nfrom . import layers\ndef make():\n  import loose.rates\n",
    "mine/layers.py": "from .deep.blocks import *\nimport mine.task\n",
    "mine/deep/blocks.py": "WIDTH = 1\n",
    "loose/rates.py": "RATE = 0.1\n",
    "mine/plots.py": "",
}
VALUES = {"mode": "simulate", "task": {"parts": [{"_target_": "mine.task.make"}]}}


@pytest.fixture
def project(tmp_path, monkeypatch):
    for name, text in FILES.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.chdir(tmp_path)
    return tmp_path


@pytest.fixture
def sweep(project, monkeypatch):
    """Return a function that continues a sweep of made-up runs, and gives the folders it played."""

    def run(seeds, fails_at=()):
        runs = MadeUpRuns()
        runs.fails_at = set(fails_at)

        def execute(settings, folder):
            runs.play(folder, settings.values)
            return Outcome()

        monkeypatch.setattr(app, "_execute", execute)
        monkeypatch.setattr("sys.argv", [])
        words = f"-m seed={seeds} task.module._target_=mine.task.make hydra/job_logging=none"
        folder = "hydra.sweep.dir=${hydra:runtime.choices.task}"
        app.main([*words.split(), "hydra/hydra_logging=none", folder])
        return [name for name, *_ in runs.played]

    return run


@pytest.mark.parametrize("name", FILES)
def test_an_edit_counts_if_a_target_imports_its_file(project, name):
    before = own_code(VALUES)
    assert len(before) == 5 and "mine" not in sys.modules
    (project / name).write_text(f'"""A docstring."""\r\n\r\n{FILES[name]}# A comment.\n')
    assert own_code(VALUES) == before
    (project / name).write_text(f"{FILES[name]}MORE = 1\n")
    assert (own_code(VALUES) == before) == (name == "mine/plots.py")


def test_a_simulation_keeps_the_code_that_it_has_imported(project, monkeypatch):
    before = own_code(VALUES)
    monkeypatch.setitem(sys.modules, "loose.rates", ModuleType("rates"))
    (project / "loose/rates.py").write_text("RATE = 0.2")
    assert own_code(VALUES) == before
    assert reread_code(VALUES) == ["loose.rates"]


def test_a_script_and_a_package_installed_from_a_folder_are_the_users_code(project, monkeypatch):
    record = project / "site-packages/ours-1.dist-info"
    record.mkdir(parents=True)
    (record / "direct_url.json").write_text('{"dir_info": {}}')
    (record / "RECORD").write_text("ours.py,,\n")
    for name in ("ours.py", "theirs.py"):
        (record.parent / name).touch()
    monkeypatch.syspath_prepend(record.parent)
    (project / "train.py").write_text("import ours, theirs")
    assert list(own_code({"task": {"script": "train.py"}})) == ["ours", "train.py"]


def test_an_edit_in_a_notebook_counts(monkeypatch):
    def code_of(cell):
        monkeypatch.setitem(sys.modules, "__main__", ModuleType("__main__"))
        exec(cell, vars(sys.modules["__main__"]))
        return own_code({"_target_": "__main__.Rule"})

    cell = "GAIN = 1\ndef f(x): return GAIN * x\nclass Rule:\n def __call__(s, x=3): return f(x)"
    assert code_of(cell) == code_of(f"seed = 2\n\n{cell}")
    for edit in (("1", "2"), ("*", "+"), ("3", "4")):
        assert code_of(cell) != code_of(cell.replace(*edit))


def test_a_sweep_repeats_its_jobs_after_an_edit_and_keeps_the_old_rows(sweep, project, capsys):
    assert sweep("1") == ["0"]
    (project / "loose/rates.py").write_text("RATE = 0.2")
    assert sweep("1,2") == ["1", "2"]
    assert "before an edit of loose.rates" in capsys.readouterr().out
    _, rows, notes = read(project / "text")
    counts = {row["code"]: row["runs"] for row in rows}
    assert counts == {"loose.rates v1": "1", "loose.rates v2": "2"}
    assert "Your code was edited" in notes
    (project / "loose/rates.py").write_text(FILES["loose/rates.py"])
    assert sweep("1") == []


def test_a_mended_job_reuses_its_folder_and_a_job_without_a_record_is_kept(sweep, project):
    with pytest.raises(SystemExit):
        sweep("1,2", fails_at=[2])
    (project / "text/0/code.json").unlink()
    (project / "loose/rates.py").write_text("RATE = 0.2")
    assert sweep("1,2") == ["1"]


def test_a_run_that_was_resumed_after_an_edit_has_both_versions(tmp_path):
    for digest in "aab":
        record_code(tmp_path, {"rules": digest, "task": "t"}, is_resumed=True)
    assert version_names([tmp_path]) == {tmp_path: "rules v1 then v2"}


def test_each_version_of_a_method_is_compared_with_the_unedited_baseline(tmp_path):
    for number, code in enumerate(({}, {"rules": "a"}, {"rules": "b"})):
        add_run(tmp_path, f"method={'mine' if code else 'base'}", loss=2.0 + number)
        record_code(tmp_path / str(number), {"task": "t", **code}, is_resumed=False)
    study, rows, _ = read(tmp_path, baseline="base")
    assert list(map(study.name_of, study.groups)) == ["base", "mine, rules v1", "mine, rules v2"]
    assert [row["behind base"] for row in rows] == ["–", "1.0000", "2.0000"]


@pytest.mark.parametrize(
    "line", ["print(f\"{'1\u202f000'}\")", "TOTAL = " + "+".join("1" * 400)], ids=["space", "sum"]
)
def test_code_that_python_runs_but_cannot_print_is_followed(project, line):
    values = {"task": {"script": "train.py"}}
    (project / "train.py").write_text(f"import loose.rates\n{line}")
    before = own_code(values)
    assert list(before) == ["loose.rates", "train.py"]
    (project / "train.py").write_text(f"import loose.rates\n{line}\nMORE = 1")
    assert own_code(values) != before


@pytest.mark.parametrize(("condition", "count"), [("True", 100), ("typing.TYPE_CHECKING", 1)])
def test_a_large_library_in_a_checkout_is_read_only_in_part(
    project, sweep, capsys, condition, count
):
    (project / "large").mkdir()
    names = [f"model_{number}" for number in range(150)]
    for name in names:
        (project / f"large/{name}.py").touch()
    (project / "large/__init__.py").write_text(f"if {condition}: from . import {', '.join(names)}")
    own = own_code(VALUES).keys()
    (project / "mine/task.py").write_text(FILES["mine/task.py"] + "import large\n")
    found = own_code(VALUES).keys()
    assert own <= found and len(found - own) == count
    sweep("1")
    assert ("edits of large are noticed only" in capsys.readouterr().err) == (count == 100)
