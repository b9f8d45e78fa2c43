"""`dd-lightning`: help, unknown commands, doctor."""

from __future__ import annotations

import json
import re
import tomllib
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from hydra import compose, initialize_config_module
from omegaconf import OmegaConf

from dd_lightning.cli import COMMANDS, main
from dd_lightning.commands import doctor
from dd_lightning.lab.commands.shared_flags import as_settings
from dd_lightning.protocol.config import Timeouts
from dd_lightning.records.tape import FIELDS

pytestmark = pytest.mark.unit
PROJECT = tomllib.loads((Path(__file__).parents[2] / "pyproject.toml").read_text())["project"]


def package(requirement):
    return requirement.split(">=")[0].split("[")[0]


def test_help_names_every_command(capsys):
    assert main(["--help"]) == 0
    said = capsys.readouterr().out
    assert all(name in said for name in COMMANDS)
    promised = "doctor launch syncer status checkpoint estimate replay report export goodput keys"
    assert set(promised.split()) <= set(COMMANDS)


@pytest.mark.parametrize("name", [*COMMANDS, "keys new", "keys add", "keys revoke"])
def test_every_help_has_an_example_whose_flags_it_explains(name, capsys, monkeypatch):
    monkeypatch.setattr("sys.argv", [])  # Hydra's commands set it
    with pytest.raises(SystemExit) as ended:
        main([*name.split(), "--help"])
    said = capsys.readouterr().out
    assert ended.value.code == 0 and said.startswith(f"usage: dd-lightning {name}")
    (examples,) = re.findall(r"^Examples?:\n((?: .*\n)+)", said, re.MULTILINE)
    assert f"dd-lightning {name}" in examples
    of_others = r".*dd-lightning|\.py .*| new .*"  # a wrapper's, a script's, a subcommand's
    own = re.sub(of_others, "", examples)
    flags = re.findall(r"--[\w-]+", own)
    assert [flag for flag in flags if flag not in said.replace(examples, "")] == []


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        (
            ["replay", "none.jsonl"],
            "the event log is 'none.jsonl'; allowed: a tape.jsonl, or a run folder.",
        ),
        (["replay"], "dd-lightning replay: the following arguments are required: EVENT_LOG; see "),
        (["replay", "t", "--quorum", "x"], "dd-lightning replay: argument --quorum: invalid int"),
        (["report"], "dd-lightning report: the following arguments are required: folder; see "),
        (["status", "--what"], "dd-lightning status: "),
        (["doctor", "--what"], "dd-lightning doctor: unrecognized arguments: --what; see "),
        (["lunch"], "command is 'lunch'; allowed: doctor | launch"),
        (["report", "/nonexistent"], "/nonexistent holds no tape.jsonl"),
        (["export", "/nonexistent"], "checkpoint is '/nonexistent'; allowed: a file that a syncer"),
    ],
)
def test_wrong_arguments_are_one_line_and_exit_code_2(arguments, said, capsys):
    assert main(arguments) == 2
    errors = capsys.readouterr().err
    assert errors.startswith(said) and errors.count("\n") == 1


RUN = {"event": "run", "t_s": 0, "schema": 7, "seed": 0, "versions": {}}
LAYOUT = {"event": "layout", "t_s": 0} | dict.fromkeys(FIELDS["layout"], ())
FOREIGN = [
    ("", "the event log has no `run` row"),
    ('{"event":"run"', "the event log has no `run` row"),  # torn in its first line
    ('{"event":"merge"}\n', "line 1 is damaged"),
    ("[1,2]\n", "line 1 is damaged"),
    ("\x00\n", "line 1 is damaged"),
    ('{"event":"merge","t_s":0}\n', "line 1 is damaged"),
    (
        f"{json.dumps(RUN | {'config': {'task': {}}})}\n{json.dumps(LAYOUT)}\n",
        "algorithm is missing",
    ),
]


@pytest.mark.parametrize(("text", "said"), FOREIGN)
def test_a_foreign_tape_is_refused_and_not_called_unequal(text, said, capsys, tmp_path):
    (tmp_path / "tape.jsonl").write_text(text)
    assert main(["replay", str(tmp_path), "--json"]) == 2
    found = capsys.readouterr()
    assert said in found.err and found.err.count("\n") == 1 and not found.out


def test_a_configuration_of_another_version_is_refused_too(capsys, tmp_path):
    with initialize_config_module("dd_lightning.conf", version_base="1.3"):
        config: Any = OmegaConf.to_container(compose("config", ["mode=simulate"]), resolve=True)
    config["simulate"]["reboot_s"] = 4.0
    rows = [RUN | {"config": config}, LAYOUT]
    (tmp_path / "tape.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    assert main(["replay", str(tmp_path)]) == 2
    assert "simulate.reboot_s is not a setting" in capsys.readouterr().err


def test_full_errors_can_be_asked_for(monkeypatch):
    monkeypatch.setenv("HYDRA_FULL_ERROR", "1")
    with pytest.raises(ValueError, match=r"holds no tape\.jsonl"):
        main(["report", "/nonexistent"])


def test_doctor_reports_what_is_there(capsys):
    assert main(["doctor", "--json"]) == 0
    found = json.loads(capsys.readouterr().out)
    assert found["versions"]["torch"] and found["loopback"]["127.0.0.1"]
    assert main(["doctor"]) == 0
    assert found["versions"]["torch"] in capsys.readouterr().out


def test_doctor_explains_every_timeout():
    found = doctor.timeouts()
    assert list(found) == list(Timeouts.__struct_fields__)
    assert all(entry["meaning"] for entry in found.values())


def test_doctor_knows_the_packages_of_pyproject():
    found, extras = doctor.packages(), PROJECT["optional-dependencies"]
    assert set(found.pop("")) == {"dd-lightning", *map(package, PROJECT["dependencies"])}
    assert found.keys() == extras.keys() - {"all", "dev", "docs", "test"}
    for name, packages in found.items():
        assert sorted(packages) == sorted(map(package, extras[name]))


def test_doctor_says_how_to_get_what_is_missing(monkeypatch):
    def version(package):
        return None if package == "ray" else "1.0"

    monkeypatch.setattr(doctor, "_version", version)
    assert doctor.examine()["missing"] == ["ray: pip install 'dd-lightning[ray]'"]


@pytest.mark.parametrize("content", [None, b"a:\n\tb: 1", b"learners: 2", b"", b"\x80\x02"])
def test_learner_refuses_what_is_no_runs_config(content, tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("DD_SYNCER", str(tmp_path))
    file = tmp_path / "given.yaml"
    if content is not None:
        file.write_bytes(content)
    assert main(["learner", str(file), "--learner", "0"]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert str(file) in line and "give the config.yaml" in line


def test_a_checkpoints_id_is_found_under_both_of_its_names(capsys):
    with mock.patch("dd_lightning.commands.checkpoint.Asker") as asker:
        asker().__enter__().ask_or_tell.return_value = {"cut": "c1", "files": ["a.ckpt"]}
        assert main(["checkpoint", "run"]) == 0
    assert capsys.readouterr().out == "checkpoint c1\ncut c1\n  a.ckpt\n"


@pytest.mark.parametrize(
    ("words", "meant"), [("lanch", "launch"), ("estimate --paramters 1", "--parameters")]
)
def test_a_typo_gets_a_suggestion(words, meant, capsys):
    assert main(words.split()) == 2 and f"Did you mean {meant}?" in capsys.readouterr().err


def test_launch_takes_the_flags_of_run():
    words = ["--folder", "my run", "--config-dir", "c", "budget.tokens=3B", "--learners=2"]
    assert " ".join(as_settings([*words, "--sites", "a,b"])) == (
        "--config-dir c hydra.run.dir='my run' hydra.sweep.dir='my run' learners=2 launcher=sites "
        "launcher.sites=['a','b'] budget.tokens=3000000000"
    )
    with pytest.raises(ValueError, match="--folder has no value"):
        as_settings(["--folder", "-m"])
