"""A secret in every setting and variable that can hold one reaches no output of a run."""

import base64
import functools
import json
import threading
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer

import pytest

from dd_lightning.launch.sites.site_file import SiteFile
from dd_lightning.transport.addresses import free_pair
from tests.sites import BIN, commands
from tests.support.proxies import forwarder
from tests.support.streamed_data import document, put, write_texts

pytestmark = [
    pytest.mark.integration,
    pytest.mark.patient,
    pytest.mark.slow,
    pytest.mark.timeout(1500),
]
PLANTED = "Planted7"  # every secret contains it
PRIVATE = ("config.yaml", "current.yaml", "*.site", "*.key", "job.json")
SMALL = (
    *("task=causal_lm", "task.module.model=tiny", "task.data.sequence_length=16"),
    *("task.data.validation_samples=2", "trainer.max_steps=4", "algorithm.fragments=2"),
    *("algorithm.sync_every=2", "logger=[csv,aim,tensorboard,wandb]"),
)
SCRIPT = """\
import torch, dd_lightning
model = torch.nn.Linear(8, 8)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
with dd_lightning.Learner(model, optimizer, max_steps=4) as learner:
    while not learner.done:
        model(torch.ones(8)).sum().backward()
        optimizer.step()
        learner.step(tokens=1)
"""
VARIABLES = {
    name: f"{name}{PLANTED}" for name in ("HF_TOKEN", "AWS_SECRET_ACCESS_KEY", "WANDB_API_KEY")
}


@pytest.fixture
def url(tmp_path):
    for name in ("run", "own", "held"):
        write_texts(tmp_path / "data" / f"{name}.jsonl", [*map(document, range(100)), None])
    handler = functools.partial(SimpleHTTPRequestHandler, directory=tmp_path / "data")
    with ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        host = f"127.0.0.1:{server.server_port}"
        yield lambda name: f"http://me:{name}{PLANTED}@{host}/{name}.jsonl?sig={PLANTED}"
        server.shutdown()


def leaks(folder, *secrets):
    """List the files that hold a secret, other than the private ones that must."""
    return [
        str(file.relative_to(folder))
        for file in folder.rglob("*")
        if file.is_file()
        and not (any(map(file.match, PRIVATE)) and file.stat().st_mode & 0o077 == 0)
        and any(secret.encode() in file.read_bytes() for secret in (PLANTED, *secrets))
    ]


def checks_login(client):
    is_right = base64.b64encode(f"me:proxy{PLANTED}".encode()) in client.recv(4096)
    client.sendall(b"HTTP/1.1 200 OK\r\n\r\n" * is_right)
    return is_right


@pytest.mark.aim
def test_a_run_at_sites_with_loggers_and_a_mirror(tmp_path, url):
    out, port = tmp_path / "out", free_pair("127.0.0.1")
    ssh = put(tmp_path / "ssh", f"mkdir -p {out}/lima; cd {out}/lima; HOME=$PWD exec bash -s")
    setup = f"set -x\nexport PATH={BIN}:$PATH ANY=setup{PLANTED}\necho $HF_TOKEN"
    sites = {"lima": {"ssh": "lima", "setup": setup}, "oslo": {"task.data.train": url("own")}}
    settings = (
        *("launcher=sites", f"launcher.sites={put(tmp_path / 'sites.yaml', json.dumps(sites))}"),
        *(f"task.data.train='{url('run')}'", f"task.data.validation='{url('held')}'"),
        *(f"launcher.setup='true {PLANTED}'", f"launcher.ssh_command='sh {ssh} -p {PLANTED}'"),
        *(f"launcher.listen=tcp://127.0.0.1:{port}", "launcher.mirror=mirror", "hydra.run.dir=run"),
    )
    with commands() as start, forwarder(port, checks_login) as proxy:
        start = functools.partial(start, no_proxy="127.0.0.1", **VARIABLES)
        home = start(out, "dd-lightning", "launch", *SMALL, *settings)
        home.until(lambda: "runs in the background" in home.output)
        files = [out / "run" / "sites" / f"{name}.site" for name in sites]
        login = f"http://me:proxy{PLANTED}@{proxy}"
        start(out / "oslo", "dd-lightning", "join", files[1], DD_PROXY=login).ends_with(0)
        home.ends_with(0)
    assert all((out / name).exists() for name in (".aim", "mirror/files", "run/report.html"))
    assert leaks(out, *(SiteFile.read(file).secret for file in files)) == []


@pytest.mark.parametrize("flags", [(), ("-m", "seed=1,2")])
@pytest.mark.aim
def test_a_launch_that_fails(tmp_path, url, flags):
    out = tmp_path / "out"
    settings = (f"task.data.train='{url('missing')}'", f"+launcher.setup='true {PLANTED}'")
    with commands() as start:
        words = ("dd-lightning", "launch", *flags, *SMALL, *settings)
        assert "missing.jsonl" in start(out, *words, no_proxy="127.0.0.1").ends_with(2)
    assert leaks(out) == []


@pytest.mark.aim
def test_a_study_of_a_script_with_secret_arguments_and_a_mirror_with_a_login(tmp_path):
    out, script = tmp_path / "out", put(tmp_path / "train.py", SCRIPT)
    settings = (
        *("-m", "hydra.sweep.dir=sweep", "task=script", f"task.script={script}", "learners=1"),
        f"task.arguments=[--hub-token,a{PLANTED}],[--password,b{PLANTED}]",
        *(f"launcher.mirror=memory://me:c{PLANTED}@store/runs", "logger=[aim,wandb]"),
    )
    with commands() as start:
        start(out, "dd-lightning", "launch", *settings).ends_with(0)
        start(out, "dd-lightning", "report", "sweep").ends_with(0)
    assert (out / "sweep" / "study.html").exists() and leaks(out) == []
