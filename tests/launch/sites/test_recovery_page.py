"""Plays docs/recovery.md with two syncers, OpenSSH and MinIO, all on loopback.

Every weight grows by 0.001 a step, so the exported model shows how many steps it has kept.
"""

import contextlib
import re
import shlex
import shutil
import signal

import psutil
import pytest
from safetensors.torch import load_file

from dd_lightning.cli import main
from dd_lightning.launch.sites.background import is_running
from dd_lightning.settings.yaml_files import read_yaml
from dd_lightning.transport.addresses import free_pair
from tests.launch.sites.test_ssh_accounts import debian, home, sshd, written  # noqa: F401 (fixtures)
from tests.pages import DOCS, arguments_of
from tests.sites import BIN, commands, status_of
from tests.support.servers import s3_server
from tests.support.streamed_data import put
from tests.syncer_process import until

pytestmark = [
    pytest.mark.integration,
    pytest.mark.patient,
    pytest.mark.slow,
    pytest.mark.netns,
    pytest.mark.timeout(1800),
]
SITES = ("lima", "paris", "tokyo")
SCRIPT = """\
import os, pathlib, time, torch, dd_lightning
model = torch.nn.ParameterList(torch.ones(64) for _ in range(8))
optimizer = torch.optim.SGD(model.parameters(), lr=1e-3)
with open("pids", "a") as file:
    print(os.getpid(), os.getppid(), file=file)
with dd_lightning.Learner(model, optimizer) as learner:
    while not learner.done and not os.path.exists("../end"):
        time.sleep(0.1)
        (-sum(one.sum() for one in model)).backward()
        optimizer.step()
        optimizer.zero_grad()
        learner.step(tokens=1)
    pathlib.Path("held").write_text(str(min(one.min().item() for one in model)))
"""
SETTINGS = (
    "algorithm.merge=average algorithm.outer.lr=1 algorithm.outer.momentum=0 algorithm.fragments=4 "
    "algorithm.sync_every=12 checkpoint.every_s=2 checkpoint.mirror_every_s=2 timeouts.flush=15 "
    "timeouts.round=15 timeouts.reanchor=15 timeouts.queue=1"
)


def end_sites(world):
    """Sites that SSH has started are no children of the test."""
    for file in world.glob("*/pids"):
        for pid in map(int, file.read_text().split()):
            with contextlib.suppress(psutil.Error):
                if psutil.Process(pid).cwd() == str(file.parent):
                    psutil.Process(pid).kill()


def test_every_command_of_the_page(home, sshd, tmp_path):  # noqa: F811
    world, port = tmp_path / "world", free_pair("127.0.0.1")
    old, new = world / "old", world / "new"
    sshd("site")
    for name in SITES:
        put(world / name / "train.py", SCRIPT)
    by_ssh = f"ssh: site, setup: 'export PATH={BIN}:$PATH TOKEN=open-sesame-123', workdir: {world}"
    sites = f"lima: {{{by_ssh}/lima, tunnel: true}}\nparis: {{{by_ssh}/paris}}\ntokyo:\n"
    put(old / "sites.yaml", sites)
    places = {"BUCKET/RUN": "runs/first", "NEW:29400": f"127.0.0.2:{port}"}
    launch, resume, take_over, status, join = (
        [re.sub("|".join(places), lambda found: places[found[0]], word) for word in words]
        for words in arguments_of(DOCS / "recovery.md", "dd-lightning")[:5]
    )
    launch[-1:-1] = ["syncers=2", *SETTINGS.split(), f"launcher.listen=tcp://127.0.0.1:{port}"]
    launch[-1:-1] = [f"launcher.ssh_command='ssh -F {home.folder}/config'"]

    def all_train(launcher, machine):
        def are_back(own):
            states = [status_of(own)["learners"].get(name, {}).get("state") for name in SITES]
            return status_of(own).get("state") == "running" and states == ["training"] * 3

        folders = (machine / "run",)
        launcher.until(lambda: all(map(are_back, folders)))
        merges = {one: status_of(one)["merges"] + 8 for one in folders}
        launcher.until(lambda: all(status_of(one)["merges"] > n for one, n in merges.items()))

    with s3_server(tmp_path) as s3, commands() as start, contextlib.ExitStack() as close:
        close.callback(end_sites, world)

        def type_in(folder, *words):
            return start(folder, "dd-lightning", *words, **s3)

        launcher = type_in(old, *launch)
        launcher.until(lambda: "site tokyo: copy" in launcher.output)
        (key,) = re.findall(r"keep a copy of this secret.*: (\S+)", launcher.output)
        new.mkdir()
        shutil.copy(key, new)
        shutil.copy(old / "run/sites/tokyo.site", world / "tokyo")
        tokyo = type_in(world / "tokyo", *join)
        all_train(launcher, old)

        launcher.process.send_signal(signal.SIGTERM)
        assert "the sites train on" in launcher.ends_with(130)
        launcher = type_in(old, *resume)
        all_train(launcher, old)

        secrets = [read_yaml(one)["secret"] for one in old.glob("run/keys/[ls]*.key")]
        secrets += ["open-sesame", (new / "recovery.key").read_text().strip()]
        launcher.kill()
        shutil.rmtree(old)
        stored = b"".join(
            one.read_bytes() for one in tmp_path.glob("s3/runs/**/*") if one.is_file()
        )
        assert b"step-" in stored and not any(one.encode() in stored for one in secrets)
        launcher = type_in(new, *take_over, f"launcher.listen=tcp://127.0.0.2:{port}")
        launcher.until(lambda: "site tokyo: copy" in launcher.output)
        shutil.copy(new / "run/sites/tokyo.site", world / "tokyo")
        all_train(launcher, new)
        shown = type_in(new, *status).ends_with(0)
        assert len(re.findall(r"^[01] +ready +2 +[\d,]+ ", shown, re.MULTILINE)) == 2, shown
        assert status_of(new / "run")["epoch"] == 3

        launcher.process.kill()  # it alone, as by a closed terminal
        until(lambda: status_of(new / "run")["state"] == "moved")
        tokyo.until(lambda: "without its syncer" in tokyo.output.rpartition("a new file")[2])
        put(world / "end", "")
        said = tokyo.ends_with(1)
        assert "has done its part" not in said
        until(lambda: not any(map(is_running, world.glob("*/outputs/*"))))
        assert len(list(world.glob("*/outputs/*/learners/*/unsent.pt"))) == 3
        launcher = type_in(new, *resume)
        launcher.until(lambda: "site tokyo: copy" in launcher.output)
        advised = shlex.split(said.rpartition("hand it in with: ")[2])
        assert "has done its part" in start(world / "tokyo", *advised).ends_with(0)
        launcher.ends_with(0)

    assert all(len((world / name / "pids").read_text().splitlines()) == 1 for name in SITES)
    assert not list(world.rglob("unsent.*"))
    model = new / "model.safetensors"
    assert main(["export", str(new / "run"), "--format=safetensors", f"--out={model}"]) == 0
    held = min(float((world / name / "held").read_text()) for name in SITES)
    assert min(one.min().item() for one in load_file(model).values()) >= held - 0.012 > 1.15
