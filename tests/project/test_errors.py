"""A wrong setting is one line, a bug keeps its traceback, and the manual lists what is read."""

import re
from types import SimpleNamespace

import pytest

from dd_lightning import SettingError
from dd_lightning.cli import main
from dd_lightning.errors import ExitCode
from dd_lightning.experiment.training.task import build_module
from dd_lightning.experiment.training.trained import load_trained
from dd_lightning.lab.commands.prepare import prepare_data
from dd_lightning.supervision.processes import scrubbed_environment
from dd_lightning.syncer.folder import RunLocked, read_manifest
from dd_lightning.syncer.opening import open_run
from dd_lightning.tasks.data.fetch import FetchError, Inaccessible
from tests.pages import DOCS, ROOT

pytestmark = pytest.mark.unit
PAGE = (DOCS / "reference/environment.md").read_text().partition("## Exit codes")[2]
VARIABLE = r"\bDD_[A-Z_]+"
FIRST_CALLS = {
    "learner config.yaml --learner 0": "dd_lightning.experiment.training.learner.make_parser",
    "syncer": "dd_lightning.syncer.command.parse",
    "launch hydra/job_logging=none hydra/hydra_logging=none": (
        "dd_lightning.launch.commands.launch.run_experiment"
    ),
}


@pytest.fixture(params=FIRST_CALLS, ids=lambda command: command.split()[0])
def end_by(request, monkeypatch, tmp_path):
    """Gives the exit code of a command in which this error is raised."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("sys.argv", [])  # Hydra's commands set it
    monkeypatch.setenv("DD_SYNCER", "tcp://127.0.0.1:1")
    monkeypatch.delenv("HYDRA_FULL_ERROR", raising=False)

    def run(error):
        def fail(*_):
            raise error

        monkeypatch.setattr(FIRST_CALLS[request.param], fail)
        try:
            return main(request.param.split())
        except SystemExit as ended:
            return ended.code

    return run


def test_only_a_wrong_setting_forbids_a_restart(end_by, capsys):
    for kind, code in {SettingError: 2, Inaccessible: 2, FetchError: 1, RunLocked: 1}.items():
        assert (end_by(kind("the reason")), capsys.readouterr().err) == (code, "the reason\n")


def test_a_bug_keeps_its_traceback_and_a_setting_on_request(end_by, monkeypatch):
    with pytest.raises(ValueError, match="too many values"):
        end_by(ValueError("too many values to unpack"))
    monkeypatch.setenv("HYDRA_FULL_ERROR", "1")
    with pytest.raises(SettingError):
        end_by(SettingError("the reason"))


def patches(size, **others):
    """A task's constructor that takes only a pair, and hands on what it does not know."""
    height, width = size
    return (lambda depth=1: height * width * depth)(**others)


def build(**settings):
    return build_module({"task": {"module": {"_target_": f"{__name__}.patches", **settings}}})


@pytest.mark.parametrize(("size", "kind"), [([3, 32, 32], ValueError), (32, TypeError)])
def test_a_bug_in_a_task_is_raised_as_it_is(size, kind):
    with pytest.raises(kind) as caught:
        build(size=size)
    assert caught.type is kind and caught.traceback[-1].name == "patches"


@pytest.mark.parametrize(("given", "name"), [({}, "size"), ({"size": [2, 2], "deep": 1}, "deep")])
def test_arguments_that_a_task_does_not_take_are_wrong_settings(given, name):
    with pytest.raises(SettingError, match=f"task.module: .*'{name}'"):
        build(**given)


@pytest.mark.parametrize("target", ["no_such.Module", "json.Module", "Module", ""])
def test_a_class_that_is_not_there_is_a_wrong_setting(target):
    with pytest.raises(SettingError, match=r"_target_ is .*PYTHONPATH"):
        build(_target_=target)


def test_a_module_that_fails_while_it_is_imported_is_a_bug(tmp_path, monkeypatch):
    (tmp_path / "failing_task.py").write_text("import no_such_dependency")
    monkeypatch.syspath_prepend(tmp_path)
    with pytest.raises(ModuleNotFoundError, match="no_such_dependency"):
        build(_target_="failing_task.Module")


def test_text_for_a_number_is_a_wrong_setting():
    with pytest.raises(SettingError, match=r"gpt\.dropout is 'x'"):
        build(_target_="dd_lightning.tasks.text.GPTModule", gpt={"dropout": "x"})


def test_streamed_data_is_not_prepared(tmp_path):
    data = {"_target_": "dd_lightning.tasks.streaming.TextStreamDataModule", "train": str(tmp_path)}
    with pytest.raises(SettingError, match="no shards to prepare"):
        prepare_data(SimpleNamespace(name="causal_lm", data=data))


def test_damaged_files_of_a_run_are_named(tmp_path):
    (tmp_path / "cuts").mkdir()
    (tmp_path / "syncer").mkdir()
    for name in ("config.yaml", "cuts/c1.json"):
        (tmp_path / name).write_bytes(b"\x80")
    with pytest.raises(SettingError, match=r"config\.yaml cannot be read"):
        load_trained(tmp_path)
    with pytest.raises(SettingError, match=r"c1\.json is damaged"):
        read_manifest(tmp_path, "c1")


def test_what_an_optimizer_of_torch_refuses_is_a_wrong_setting(tmp_path, capsys):
    outer = "algorithm.outer={_target_: torch.optim.Adam, eps: -1}"
    assert main(["syncer", "--run-dir", str(tmp_path), outer]) == ExitCode.WRONG_SETTING
    assert "Invalid epsilon" in capsys.readouterr().err


def test_the_manual_has_every_exit_code():
    assert [int(code) for code in re.findall(r"^\| (\d+) \|", PAGE, re.MULTILINE)] == [*ExitCode]


def test_the_manual_has_every_variable_of_ours():
    files = [*ROOT.glob("dd_lightning/**/*.py"), *ROOT.glob("tasks/**/*.py")]
    used = {name for file in files for name in re.findall(VARIABLE, file.read_text())}
    assert set(re.findall(VARIABLE, PAGE)) == used, "list it in docs/reference/environment.md"


def test_a_launcher_hands_on_the_variables_that_users_may_set(monkeypatch):
    for name in re.findall(VARIABLE, PAGE):
        monkeypatch.setenv(name, "1")
    handed_on = {name for name in scrubbed_environment(1) if name.startswith("DD_")}
    assert handed_on == set(re.findall(VARIABLE, PAGE.partition("that you may set")[2]))


@pytest.mark.parametrize("junk", [b"\xff\xfe\x80junk\n\x81\n", b"junk", b"[1"])
def test_a_damaged_file_of_a_run_is_named(junk, tmp_path, capsys):
    (tmp_path / "syncer").mkdir()
    for command, file in {"status": "syncer/ports.json", "evaluate": "config.yaml"}.items():
        (tmp_path / file).write_bytes(junk)
        assert main([command, str(tmp_path)]) == 2
        (line,) = capsys.readouterr().err.splitlines()
        assert file in line
    with pytest.raises(SettingError, match=r"config\.yaml"):
        _ = open_run(tmp_path).settings


@pytest.mark.parametrize("typo", ["task=txet", "task.data.origin=docs", "task.data.source=dcos"])
def test_prepare_tells_a_typo_as_launch_does(typo, monkeypatch, tmp_path, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("sys.argv", [])
    with pytest.raises(SystemExit, match="2"):
        main(["prepare", typo, "hydra/job_logging=none", "hydra/hydra_logging=none"])
    (line,) = capsys.readouterr().err.splitlines()
    assert "allowed" in line
