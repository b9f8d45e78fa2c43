"""What each release offered is still there: names, their parameters, flags, Hydra's keys."""

import contextvars
import json
from pathlib import Path

import pytest

from dd_lightning.cli import main
from dd_lightning.records.tape import FIELDS
from tests.compatibility import surface

pytestmark = [pytest.mark.unit, pytest.mark.filterwarnings("ignore:.*is deprecated; ")]
FOLDER = Path(__file__).parent / "releases"
RELEASES = {file.stem: json.loads(file.read_text()) for file in sorted(FOLDER.glob("*.json"))}


@pytest.mark.parametrize("release", RELEASES)
def test_flags_are_accepted(release):
    lost = {
        f"{command} {flag}"
        for command, flags in RELEASES[release]["flags"].items()
        for flag in set(flags.split()) - set(surface.flags(command))
    }
    assert lost == set()


def test_launch_accepts_its_own_flag_beside_hydras(monkeypatch, capsys):
    monkeypatch.setattr("sys.argv", [])
    assert contextvars.copy_context().run(main, ["launch", "--details", "--cfg", "job"]) == 0
    assert "learners:" in capsys.readouterr().out


@pytest.mark.parametrize("release", RELEASES)
def test_hydras_choices_and_keys_exist(release):
    assert set(RELEASES[release]["choices"]) - set(surface.choices()) == set()
    keys = RELEASES[release]["keys"].items()
    assert {(one, key) for one, old in keys for key in set(old) - surface.keys(one)} == set()


@pytest.mark.parametrize("release", [name for name in RELEASES if "syncer" in RELEASES[name]])
def test_the_syncers_settings_exist(release):
    assert set(RELEASES[release]["syncer"]) - surface.syncer_settings() == set()


@pytest.mark.parametrize("release", [name for name in RELEASES if "tape" in RELEASES[name]])
def test_the_tape_has_its_events_and_fields(release):
    then = {(event, one) for event, old in RELEASES[release]["tape"].items() for one in old.split()}
    assert then - {(event, one) for event, fields in FIELDS.items() for one in fields} == set()
