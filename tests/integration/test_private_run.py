"""Another user of the machine can neither read nor stop a run, and its owner needs no step."""

import contextlib
import json
import multiprocessing
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import pytest

from dd_lightning.commands import status, stop
from dd_lightning.errors import SettingError
from dd_lightning.transport.addresses import locate
from dd_lightning.transport.keys import load_dial_keys, make_user_key, user_syncer_keys
from dd_lightning.transport.learner_channel import LearnerChannel
from dd_lightning.transport.rendezvous import StoreServer, lookup, rendezvous_values
from dd_lightning.transport.syncer_channel import SyncerChannel
from tests.forked import Forked

pytestmark = [pytest.mark.integration, pytest.mark.patient, pytest.mark.timeout(900)]
needs_root = pytest.mark.skipif(os.getuid() != 0, reason="only root can become a second user")
NOBODY = 65534
WAIT_S = 300.0
FORKS = multiprocessing.get_context("fork")
CANARY = "Zq8xCanary41Ab7Kp2"
SCRIPT = """\
import json, pathlib, sys, time, torch, dd_lightning
model = torch.nn.Linear(8, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
with dd_lightning.Learner(model, optimizer, max_steps=100_000) as learner:
    while not learner.done:
        model(torch.ones(8)).sum().backward()
        optimizer.step()
        learner.step(tokens=1)
        if "--fail" in sys.argv:
            raise ValueError(f"it cannot use {sys.argv[2]}")
        pathlib.Path("../seen.json").write_text(json.dumps(sys.argv[1:]))
        time.sleep(0.05)
"""


@pytest.fixture
def project():
    """A folder that all users can enter, unlike pytest's, with the usual umask."""
    os.umask(0o022)
    with tempfile.TemporaryDirectory() as folder:
        Path(folder).chmod(0o755)
        (Path(folder) / "project").mkdir()
        yield Path(folder) / "project"


@contextlib.contextmanager
def stranger(work):
    """Run the generator `work` as a second user, and yield its first value.

    That user may be unable to read Python's own files, so `work` must need no new import.
    """
    ours, theirs = FORKS.Pipe()

    def run():
        os.setgroups([])
        os.setgid(NOBODY)
        os.setuid(NOBODY)
        for value in work():
            theirs.send(value)
            theirs.poll(WAIT_S)

    process = FORKS.Process(target=run)
    with theirs:
        process.start()
    try:
        assert ours.poll(WAIT_S)
        yield ours.recv()
    finally:
        process.kill()
        process.join()


def is_let_in(address, **options):
    try:
        LearnerChannel(lookup(address, 30.0), most_bytes=1, connect_timeout_s=30, **options).close()
    except ConnectionError:
        return False
    return True


def readable(folder):
    paths = (Path(parent, name) for parent, _, names in os.walk(folder) for name in names)
    return sorted(path.name for path in paths if os.access(path, os.R_OK))


def wait_for(condition, process):
    deadline = time.monotonic() + WAIT_S
    while not condition():
        assert process.poll() is None and time.monotonic() < deadline
        time.sleep(0.1)


def check_private_and_stop(project, run):
    address = str(locate(str(run)))
    asked = [address, "--timeout=60"]
    assert is_let_in(address) and status.main(asked) in (0, 3)

    def attempts():
        codes = [status.main(asked), stop.main(asked)]
        own_key = load_dial_keys(make_user_key())
        yield codes, is_let_in(address), is_let_in(address, keys=own_key), readable(project)

    with stranger(attempts) as got:
        assert got == ([1, 1], False, False, ["train.py"])
    assert stop.main(asked) == 0


@pytest.fixture
def strangers_home(project, monkeypatch):
    """Give each user id its own state, as their homes do."""
    home = project.parent / "home"
    home.mkdir()
    os.chown(home, NOBODY, NOBODY)
    setuid = os.setuid
    monkeypatch.setattr(
        os, "setuid", lambda uid: setuid(uid) or os.environ.update(XDG_STATE_HOME=str(home))
    )


@contextlib.contextmanager
def running(project, log, *words, **env):
    with open(project.parent / log, "w") as out:
        process = subprocess.Popen(
            [sys.executable, *words], cwd=project, stdout=out, stderr=out, env=os.environ | env
        )
    try:
        yield process
    finally:
        process.kill()
        process.wait()
        print((project.parent / log).read_text())


@needs_root
@pytest.mark.usefixtures("strangers_home")
def test_a_launched_run_in_an_open_folder_is_private_and_shares_no_argument(project):
    (project / "train.py").write_text(SCRIPT)
    seen = project.parent / "seen.json"
    command = ("-m", "dd_lightning.cli", "run", "--folder", ".")
    arguments = [f"--hook=https://example.invalid/{CANARY}", f"-k{CANARY}", f"a={CANARY}", CANARY]
    arguments += ["???", r"\${x}", "${x}", "", "no", "é, $(x)"]
    settings = ("--learners", "1", "launcher.mirror=mirror")
    with running(project, "first.log", *command, *settings, "train.py", *arguments) as launcher:
        wait_for(lambda: seen.exists() and seen.read_text() == json.dumps(arguments), launcher)
        check_private_and_stop(project, project)
        launcher.wait(WAIT_S)
    assert CANARY not in (project.parent / "first.log").read_text()
    again = ("launcher.resume=last", "train.py", "--fail", f"{CANARY}/new", "???")
    with running(project, "second.log", *command, *again) as launcher:
        assert launcher.wait(WAIT_S) == 1
    assert "it cannot use <masked>" in (project / "tape.jsonl").read_text()
    files = (file for file in project.rglob("*") if file.is_file())
    with_canary = {file.name for file in files if CANARY.encode() in file.read_bytes()}
    assert with_canary == {"config.yaml", "learner.log"}  # the second has the script's own output
    assert project.stat().st_mode & seen.stat().st_mode & 0o044 == 0o044  # both are the user's

    def reads():
        yield readable(project)

    with stranger(reads) as names:
        assert names == ["train.py"]


@needs_root
@pytest.mark.usefixtures("strangers_home")
def test_a_syncer_that_was_started_by_hand_is_private(project):
    (project / "train.py").write_text(SCRIPT)
    run = project / "run"
    with open(project.parent / "syncer.log", "w") as log:
        words = ("syncer", "--run-dir", str(run), "--mirror", str(project / "mirror"), "learners=1")
        syncer = Forked("dd_lightning.cli", *words, stdout=log, stderr=log)
    try:
        wait_for((run / "syncer" / "ports.json").exists, syncer)
        with running(project, "learner.log", "train.py", DD_SYNCER=str(locate(str(run)))):
            wait_for((project.parent / "seen.json").exists, syncer)
            check_private_and_stop(project, run)
            syncer.wait(WAIT_S)
    finally:
        syncer.kill()
    assert [(project / name).stat().st_mode & 0o777 for name in ("run", "mirror")] == [0o700] * 2


@needs_root
@pytest.mark.parametrize("claims", ["no key", "another key", "our key"])
def test_a_learner_does_not_talk_to_who_has_taken_the_port(claims):
    ours = user_syncer_keys().fingerprint

    def listens():
        channel = SyncerChannel("127.0.0.1")
        said = {"no key": "", "another key": "0" * 16, "our key": ours}[claims]
        values = rendezvous_values("run", channel.port, said)
        yield StoreServer("tcp://127.0.0.1:0", values, origins=channel.origins).address

    with contextlib.closing(SyncerChannel("127.0.0.1")) as channel:
        store = StoreServer("tcp://127.0.0.1:0", rendezvous_values("run", channel.port))
        with contextlib.closing(store):
            assert is_let_in(store.address)  # as with the user's own insecure=true
    with stranger(listens) as address:
        assert not is_let_in(address)


def test_a_damaged_user_key_is_named(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    key = make_user_key()
    assert key.is_relative_to(tmp_path) and not key.stat().st_mode & 0o077
    key.write_text("")
    with pytest.raises(SettingError, match=f"your key {key} is damaged"):
        user_syncer_keys()
