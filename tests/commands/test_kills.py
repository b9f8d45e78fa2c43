"""A command that is killed at any of its writes leaves the old state or the new one.

The judge is the same command without the kill. The syncer's and the learners' own writes are in
`tests/crash_table.py`.
"""

import hashlib
import itertools
import json
import signal

import pytest
import yaml

from dd_lightning.experiment.run_files import MARK, written_files
from dd_lightning.syncer.parts import find_checkpoint, syncer_folders
from dd_lightning.theta import load_parameters, parameters_sha256
from dd_lightning.transport.keys import read_allowed
from tests.support import stored_run
from tests.support.stored_run import RESUME, SMALL, USERS_FILES, last_json, slow_if_drawing

pytestmark = [pytest.mark.integration, pytest.mark.patient, pytest.mark.timeout(800)]
home = stored_run.home


def content(*patterns):
    """Judge by the bytes of these files, or of all below these folders."""

    def state(home):
        paths = [path for pattern in patterns for path in home.folder.glob(pattern)]
        files = [file for path in paths for file in (path, *path.rglob("*")) if file.is_file()]
        return {str(file): hashlib.sha256(file.read_bytes()).hexdigest() for file in files}

    return state


def weights(home, name="run"):
    return parameters_sha256(
        load_parameters(find_checkpoint(syncer_folders(home.folder / name)[0]).path)
    )


def branch(home):
    if not (home.folder / "branch").exists():
        return None
    launcher = yaml.safe_load((home.folder / "branch/config.yaml").read_text())["launcher"]
    has_keys = (home.folder / "branch/keys/allowed.yaml").exists()
    return weights(home, "branch"), "/branch-" in launcher["mirror"], has_keys, weights(home)


def resumed(home):
    """What both the launcher and the syncer go on with, after a resume that changes nothing."""
    found = last_json(home.succeed(RESUME).out)
    return [found[who]["algorithm"]["outer"]["lr"] for who in ("launcher", "syncer")]


def holders(folder):
    """Who can join: those on the syncer's list whose secret key exists."""

    def state(home):
        keys = home.folder / folder
        if not (keys / "syncer.key").exists():
            return None
        names = read_allowed(keys / "allowed.yaml").values()
        return sorted(name for name in names if (keys / f"{name.replace(' ', '-')}.key").exists())

    return state


def sites(home):
    """The run's sites, each of which must be able to join."""
    names = yaml.safe_load((home.folder / "sited/config.yaml").read_text())["launcher"]["sites"]
    assert {f"learner {name}" for name in names} <= {*holders("sited/keys")(home)}
    assert all((home.folder / f"sited/sites/{name}.site").exists() for name in names)
    return sorted(names)


EXPORT = "export run --format"
COMMANDS = {  # what has run before, the command, and what shows its state
    "export": (
        f"{EXPORT} state_dict --step 0 --out a",
        f"{EXPORT} state_dict --out a",
        content("a"),
    ),
    "safetensors": ("", f"{EXPORT} safetensors --out a.safetensors", content("a.safetensors")),
    "lightning": ("", "export run --out a.ckpt", lambda home: is_loadable(home.folder / "a.ckpt")),
    "rollback": ("", "rollback run --to-step 0", weights),
    "branch": ("", "rollback run --to-step 0 --into branch", branch),
    "report": ("", "report run", content("run/summary.json", "run/figures/*.png", "run/*.html")),
    "resume": ("", [*RESUME, "algorithm.outer.lr=0.123"], resumed),
    "keys new": ("", "keys new --learners a,b", holders("keys")),
    "keys add": ("keys new --learners a", "keys add --learners b", holders("keys")),
    "keys revoke": ("keys new --learners a,b", "keys revoke --learners b", holders("keys")),
    "add-site": ("", "add-site sited b", sites),
}


def is_loadable(file):
    import torch

    return file.exists() and parameters_sha256(torch.load(file, weights_only=False)["state_dict"])


def kills(home, words):
    """Kill the command at each of its writes in turn, each time from the state that was kept."""
    for write in itertools.count(1):
        home.put_back("before")
        ended = home.run(words, kill_at=write)
        if ended.code != -signal.SIGKILL:
            assert ended.code == 0 and write > 2, ended.err
            return
        assert home.has_users_files(), write
        yield write


@pytest.mark.parametrize("name", slow_if_drawing(COMMANDS))
def test_a_killed_command_leaves_the_old_state_or_the_new_one(home, name):
    first, words, state = COMMANDS[name]
    if first:
        home.succeed(first)
    home.keep("before")
    old = state(home)
    home.put_back("before")
    home.succeed(words)
    new = state(home)
    assert old != new or name == "report"  # which writes all its files again, as they were
    for write in kills(home, words):
        found = state(home)
        assert found in (old, new), write
        if found != new:
            home.succeed(words)
            assert state(home) == new, write
            assert not [*home.folder.glob("*.partial")], write


@pytest.mark.slow
def test_a_killed_launch_can_be_repeated(home):
    words = ["launch", "experiment=smoke", *SMALL, "launcher.keys=true", "hydra.run.dir=new"]
    home.keep("before")
    for write in kills(home, words):
        home.succeed(words)
        assert holders("new/keys")(home), write


@pytest.mark.slow
def test_a_job_that_is_killed_while_it_clears_its_folder_leaves_the_users_files(home):
    """The run stands for a job that was cut short. Nothing of it may reach the next start."""
    words = ["launch", "-m", "experiment=smoke", "hydra.sweep.dir=.", "hydra.sweep.subdir=run"]
    job = home.folder / "run"
    home.succeed([*words[:-1], "hydra.sweep.subdir=other"])
    (home.folder / "other/job.json").rename(job / "job.json")
    (job / "summary.json").unlink()
    home.keep("before")
    for _ in kills(home, words):
        pass
    left = {str(file.relative_to(job)) for file in job.rglob("*") if not file.is_dir()}
    hydras = {name for name in left if name.startswith((".hydra/", "launch.log"))}
    ignored = {name for name in left if name.endswith("ignore")}  # they keep keys out of git
    assert left - hydras - ignored == {*USERS_FILES, MARK, "job.json", "config.yaml", "syncer.yaml"}
    assert len(written_files(job)) == 2 and json.loads((job / "job.json").read_text())
