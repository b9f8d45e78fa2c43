"""Every experiment starts by its printed command, from the wheel's files and in an empty folder."""

import contextlib
import os
import re
import shlex
import subprocess
import sys
import time
import zipfile
from pathlib import Path

import psutil
import pytest

from tests.integration.test_launch_wheel import ROOT, build_wheel

pytestmark = [pytest.mark.integration, pytest.mark.patient, pytest.mark.timeout(900)]
WAIT_S = 800
EXPERIMENTS = sorted(ROOT.glob("conf/experiment/*.yaml"))
PAGES = [ROOT / "docs/results/README.md", ROOT / "docs/benchmark.md"]
PRINTED = re.compile(r"^(?:# )?(dd-lightning launch experiment=\S+(?: \S+)*)", re.MULTILINE)
COMMANDS = sorted(
    {line for file in EXPERIMENTS + PAGES for line in PRINTED.findall(file.read_text())}
)
QUICK = "dd-lightning launch experiment=heterogeneous"
# These recipes need data sets and models that a test cannot have. They must name what is missing.
MISSING = {
    "ladder_": "C4/en|t5-small",
    "datacomp": "DATACOMP/shards",
    "easy_vqa": "vqa/",
    "nanovlm": "Hugging",
}


@pytest.fixture(scope="module")
def environment(tmp_path_factory):
    folder = tmp_path_factory.mktemp("wheel")
    with zipfile.ZipFile(build_wheel(folder)) as wheel:
        wheel.extractall(folder / "site")
    path = os.pathsep.join([str(folder / "site"), os.environ["PYTHONPATH"]])
    found = os.environ | {
        "PYTHONPATH": path,
        "DD_DATA": str(folder / "data"),
        "HF_HUB_OFFLINE": "1",
    }
    ask = [sys.executable, "-c", "import dd_lightning.conf as conf; print(conf.__file__)"]
    assert str(folder) in subprocess.check_output(ask, env=found, cwd=folder, text=True)
    return found


def trains(folder):
    return any(
        '"state":"training"' in tape.read_text().replace(" ", "")
        for tape in folder.rglob("tape.jsonl")
    )


def test_every_experiment_has_a_printed_command():
    named = {command.split()[2] for command in COMMANDS}
    assert named == {f"experiment={file.stem}" for file in EXPERIMENTS}


@pytest.mark.parametrize(
    "command",
    [pytest.param(command, marks=[pytest.mark.slow] * (command != QUICK)) for command in COMMANDS],
)
def test_it_starts_as_printed(command, environment, tmp_path):
    folder, log = tmp_path / "empty", tmp_path / "output"
    folder.mkdir()
    if "input.txt" in command:
        (folder / "input.txt").write_text("To be, or not to be, that is the question.\n" * 500)
    program, *arguments = shlex.split(command)
    with log.open("w") as output:
        words = [Path(sys.executable).with_name(program), *arguments]
        launch = subprocess.Popen(words, cwd=folder, env=environment, stdout=output, stderr=output)
    deadline = time.monotonic() + WAIT_S
    try:
        while launch.poll() is None and not trains(folder):
            assert time.monotonic() < deadline, log.read_text()
            time.sleep(0.2)
    finally:
        end(launch)
    missing = [name for recipe, name in MISSING.items() if f"experiment={recipe}" in command]
    if missing:
        assert launch.returncode > 0 and re.search(missing[0], log.read_text()), log.read_text()
    else:
        assert trains(folder), log.read_text()
    assert "Traceback" not in log.read_text()


def end(launch):
    if launch.poll() is None:
        launcher = psutil.Process(launch.pid)
        processes = [launcher, *launcher.children(recursive=True)]
        for act in (psutil.Process.suspend, psutil.Process.kill):  # so that none misses another
            for process in processes:
                with contextlib.suppress(psutil.NoSuchProcess):
                    act(process)
    launch.wait()
