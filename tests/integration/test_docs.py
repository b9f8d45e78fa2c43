"""The pages: examples give what they print, and the tutorial's files run as printed."""

from __future__ import annotations

import doctest
import json
import os
import re
import subprocess
import sys

import pytest

from dd_lightning.records import read_tape
from tests.pages import DOCS, ROOT, fenced
from tests.startup.quick_imports import python_path

pytestmark = [pytest.mark.integration, pytest.mark.virtual]
RUN_S = 280.0


def test_the_worked_example_gives_what_it_prints():
    failed, attempted = doctest.testfile(str(DOCS / "concepts.md"), module_relative=False)
    assert attempted >= 10 and failed == 0


def test_the_accounts_of_the_worked_example_add_up():
    text = (DOCS / "concepts.md").read_text()
    (row,) = re.findall(r"\| processed \|.*\n\|[-|]+\|\n\|(.*)\|", text)
    processed, merged, lost, pending = (int(cell) for cell in row.split("|"))
    assert processed == merged + lost + pending


@pytest.mark.slow
@pytest.mark.timeout(RUN_S + 20)
def test_the_tutorial_runs_as_printed(tmp_path):
    page = DOCS / "extending.md"
    for body in [*fenced(page, "python"), *fenced(page, "yaml")]:
        file = tmp_path / body.splitlines()[0].removeprefix("# ")
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(body)
    (command,) = fenced(page, "bash")
    dd_lightning = f"{sys.executable} -m dd_lightning.cli"
    command = command.replace("PYTHONPATH=.", "").replace("dd-lightning", dd_lightning)
    paths = python_path(tmp_path, ROOT)
    environment = os.environ | {"PYTHONPATH": paths, "OMP_NUM_THREADS": "1"}
    ran = subprocess.run(
        command,
        shell=True,
        cwd=tmp_path,
        env=environment,
        capture_output=True,
        text=True,
        timeout=RUN_S,
    )
    assert ran.returncode == 0, ran.stderr[-2000:]
    summary = json.loads((tmp_path / "sine" / "summary.json").read_text())
    assert summary["status"] == "finished" and summary["task"] == "sine"
    assert summary["loss"]["validation"] < 0.5 * summary["loss"]["initial"]
    (first, *_) = read_tape(tmp_path / "sine" / "tape.jsonl")
    algorithm = first["config"]["algorithm"]
    assert algorithm["merge"] == {"_target_": "my_rules.StalenessWeighted"}
    assert algorithm["outer"] == {"_target_": "my_rules.SignSGD", "lr": 0.01}
