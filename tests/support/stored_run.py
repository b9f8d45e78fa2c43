"""A real run with two syncers, keys and a mirror, which tests may ruin and then put back."""

import json
import os
import shutil
import time
from functools import cache

import pytest

from tests.chaos_runs import run_with
from tests.forked import Forked
from tests.simulated_runs import TINY
from tests.support.watched_commands import run

SMALL = [word for word in TINY if word.startswith(("task.", "algorithm."))]
STEPS = 36
RESUME = ["launch", "launcher.resume=last", "hydra.run.dir=run", f"trainer.max_steps={2 * STEPS}"]
USERS_FILES = ("notes.txt", "figures/mine.png", "syncer/mine.ckpt", "syncer/parts/mine.txt")


class Home:
    """A folder with `run`, its `mirror`, and `sited`, a run whose sites have not joined yet."""

    def __init__(self, root):
        self.folder = root / "home"
        self.folder.mkdir()
        self._kept = root / "kept"
        mirror = f"launcher.mirror={self.folder / 'mirror'}"
        settings = ["learners=1", "syncers=2", f"trainer.max_steps={STEPS}", "launcher.keys=true"]
        run_with(self.folder / "run", root / "data", *SMALL, *settings, mirror)
        self._launch_at_sites(root / "data")
        for name in USERS_FILES:
            (self.folder / "run" / name).write_text(name)
        self.keep()

    def _launch_at_sites(self, data):
        (self.folder / "sites.yaml").write_text("a: {}\n")
        words = ["launcher=sites", f"launcher.sites={self.folder / 'sites.yaml'}"]
        words += ["launcher.listen=tcp://127.0.0.1:0", f"hydra.run.dir={self.folder / 'sited'}"]
        with (self.folder / "sited.log").open("w") as log:
            environment = os.environ | {"DD_DATA": str(data)}
            arguments = ("dd_lightning.cli", "launch", "experiment=smoke", "learners=1", *SMALL)
            launcher = Forked(*arguments, *words, stdout=log, stderr=log, env=environment)
        deadline = time.monotonic() + 200
        while not (self.folder / "sited/sites/a.site").exists():
            assert launcher.poll() is None and time.monotonic() < deadline, self.said("sited.log")
            time.sleep(0.1)
        launcher.send_signal(2)
        launcher.wait(200)

    def said(self, log):
        return (self.folder / log).read_text()

    def keep(self, name=""):
        shutil.rmtree(self._kept / f"state{name}", ignore_errors=True)
        shutil.copytree(self.folder, self._kept / f"state{name}", symlinks=True)

    def put_back(self, name=""):
        shutil.rmtree(self.folder)
        shutil.copytree(self._kept / f"state{name}", self.folder, symlinks=True)

    def run(self, words, kill_at=0):
        return run(words.split() if isinstance(words, str) else words, self.folder, kill_at)

    def succeed(self, words):
        ended = self.run(words)
        assert ended.code == 0, f"{words}: {ended.out}{ended.err}"
        return ended

    def has_users_files(self):
        return all((self.folder / "run" / name).read_text() == name for name in USERS_FILES)


def slow_if_drawing(commands):
    return [pytest.param(name, marks=[pytest.mark.slow] * (name == "report")) for name in commands]


def last_json(text):
    return json.loads(text.splitlines()[-1])


@cache
def _home_in(root):
    root.mkdir()
    return Home(root)


@pytest.fixture
def home(tmp_path_factory):
    found = _home_in(tmp_path_factory.getbasetemp().resolve() / "stored")
    found.put_back()
    return found
