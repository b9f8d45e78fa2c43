"""`dd-lightning join` beside a real syncer. Its learners are scripts that import nothing large."""

from __future__ import annotations

import itertools
import math
import signal
import socket
from pathlib import Path

import pytest

from dd_lightning.cli import main
from dd_lightning.experiment.settings.site_settings import Site
from dd_lightning.launch.sites.changes import write_changes
from dd_lightning.launch.sites.home import add_site
from dd_lightning.launch.sites.site_file import SiteFile, site_path
from dd_lightning.records.site_reports import final_report
from dd_lightning.settings.yaml_files import read_stored
from dd_lightning.transport.addresses import locate
from dd_lightning.transport.keys import revoke_keys
from tests.forked import Forked
from tests.sites import commands, status_of, write_run
from tests.slurm_cluster import SlurmCluster
from tests.support.proxies import forwarder
from tests.support.ray_cluster import ray_environment
from tests.syncer_process import until

pytestmark = [pytest.mark.integration, pytest.mark.patient]
SCRIPT = ("task=script", "task.script=train.py", "launcher.restart_after_s=0")
BEGIN = """\
import os, sys, time
with open("starts", "a") as file:
    print(os.environ["DD_LEARNER"], file=file)
starts = len(open("starts").readlines())
"""
GETS_A_NEW_FILE = """\
if starts == 1:
    os.replace("new.site", "own.site")
    while "earlier" in open(os.environ["DD_KEY"]).read():
        time.sleep(0.05)
"""
NUMBERS = itertools.count()


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    run = tmp_path_factory.mktemp("home")
    write_run(run, ["planned"], *SCRIPT)
    flags = (f"--run-dir={run}", f"--key={run}/keys/syncer.key", f"--allow={run}/keys/allowed.yaml")
    with open(run / "syncer.log", "w") as log:
        syncer = Forked("dd_lightning.cli", "syncer", *flags, stdout=log, stderr=log)
    try:
        until((run / "syncer" / "status.json").exists)
        yield run
    finally:
        syncer.kill()
        syncer.wait()


@pytest.fixture
def site(run, tmp_path, monkeypatch):
    """Adds a site whose script ends with the given line; its name and its file."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("DD_PROXY", "")

    def add(last_line=""):
        name = f"s{next(NUMBERS)}"
        (tmp_path / "train.py").write_text(BEGIN + last_line)
        add_site(run, name, {"address": str(locate(str(run)))})
        return name, str(site_path(run, name))

    return add


@pytest.mark.parametrize(
    ("line", "code", "starts"),
    [("assert starts > 1, 'no GPU'", 0, 2), ("sys.exit('no GPU')", 1, 5), ("sys.exit(2)", 2, 1)],
)
def test_a_crash_is_restarted_and_told_at_home(run, site, tmp_path, line, code, starts):
    name, file = site(line)
    assert main(["join", file]) == code
    assert (tmp_path / "starts").read_text().split() == [name] * starts
    assert final_report(run, name).exit_code == code
    until(lambda: "its learner ended with" in str(status_of(run).get("absent", {}).get(name)))


def test_what_keeps_a_site_out_is_one_line_with_its_name(run, site, tmp_path, capsys):
    def refuses(client):
        client.recv(4096)
        client.sendall(b"HTTP/1.1 403 Forbidden\r\n\r\n")

    name, file = site()
    address = locate(str(run))
    write_run(tmp_path / "other", [name], *SCRIPT)
    revoke_keys(run / "keys", [name])
    with socket.socket() as closed, forwarder(address.port, refuses) as proxy:
        closed.bind(("127.0.0.1", 0))
        for words, code, said in [
            ([file], 2, "revoked"),
            ([str(site_path(tmp_path / "other", name)), f"address={address}"], 2, "its key is for"),
            ([file, f"address=tcp://127.0.0.1:{closed.getsockname()[1]}"], 1, "cannot be reached"),
            ([file, f"proxy=http://{proxy}"], 2, "403"),
        ]:
            assert main(["join", *words, "--wait=0"]) == code
            (line,) = capsys.readouterr().err.splitlines()
            assert line.startswith(f"site {name}: ") and said in line
    assert not (tmp_path / "starts").exists()


@pytest.mark.slow
def test_in_the_background_it_runs_once_until_it_is_stopped(run, site, tmp_path):
    name, file = site("time.sleep(100)")
    with commands() as start:
        first = start(tmp_path, "dd-lightning", "join", file, "--background")
        first.until((tmp_path / "starts").exists)
        first.process.kill()
        second = start(tmp_path, "dd-lightning", "join", file, "--background")
        second.until(lambda: "in the background" in second.output)
        assert (main(["join", file]), main(["join", file, "--stop"])) == (1, 0)
        second.ends_with(130)
    assert (tmp_path / "starts").read_text().split() == [name]
    assert final_report(run, name).exit_code == 130


@pytest.mark.slow
def test_an_evicted_site_has_not_ended(run, site, tmp_path):
    name, file = site("time.sleep(100)")
    with commands() as start:
        join = start(tmp_path, "dd-lightning", "join", file, "--once", DD_RETURNS="true")
        join.until((tmp_path / "starts").exists)
        join.process.send_signal(signal.SIGTERM)
        join.ends_with(75)
    assert final_report(run, name) is None


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_through_the_slurm_of_the_site(run, site, tmp_path):
    name, file = site("assert os.environ['DD_RANKS'] == 'srun'")
    with SlurmCluster(tmp_path / "slurm", 2) as slurm, commands() as start:
        words = ("dd-lightning", "join", file, "slurm.nodes=2")
        start(tmp_path, *words, **slurm.environment).ends_with(0)
    assert (tmp_path / "starts").read_text().split() == [name] * 2
    assert final_report(run, name).ranks == 2


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_through_the_ray_of_the_site(run, site, tmp_path):
    name, file = site("assert 'RAY_JOB_ID' in os.environ and starts > 1")
    with commands() as start:
        words = ("dd-lightning", "join", file, "ray.num_cpus=1")
        patient = ray_environment(tmp_path)
        start(tmp_path, *words, RAY_ADDRESS="local", **patient).ends_with(0)
    assert (tmp_path / "starts").read_text().split() == [name] * 2
    assert final_report(run, name).exit_code == 0


def with_arguments(file, *words):
    return SiteFile.read(Path(file)).changed(Site(task={"arguments": list(words)}))


def test_a_script_gets_its_new_length_without_a_new_file(run, site, tmp_path):
    name, file = site("sys.exit(0 if sys.argv[1:] == ['--steps', '2000'] else 2)")
    values = read_stored(run / "config.yaml")
    values["launcher"]["sites"][name]["task"] = {"arguments": ["--steps", "2000"]}
    write_changes(run, values)
    with_arguments(file, "--steps", "100").write(tmp_path / "old.site")
    assert main(["join", "old.site"]) == 0


def test_a_stale_file_is_refused_and_is_a_problem_until_the_new_one_joins(run, site, tmp_path):
    name, file = site()
    write_changes(run, read_stored(run / "config.yaml"))
    with_arguments(file, "earlier").write(tmp_path / "old.site")
    assert main(["join", "old.site"]) == 2 and not (tmp_path / "starts").exists()
    assert final_report(run, name) is None  # the run waits for it
    until(lambda: f"site {name}: its file is stale" in str(status_of(run)["problems"]))
    assert main(["join", file]) == 0
    until(lambda: name not in str(status_of(run)["problems"]))


def test_a_learner_that_began_with_an_old_file_is_started_again_with_the_new(site, tmp_path):
    _, file = site(GETS_A_NEW_FILE)
    current = SiteFile.read(Path(file))
    with_arguments(file, "earlier").write(tmp_path / "own.site")
    current.write(tmp_path / "new.site")
    assert main(["join", "own.site"]) == 0
    assert (tmp_path / "starts").read_text().count("\n") == 2


def test_a_full_disk_is_named_at_home(run, site, monkeypatch):
    name, file = site("sys.exit(2)")
    monkeypatch.setattr("dd_lightning.launch.sites.local_site.FULL_BYTES", math.inf)
    assert main(["join", file]) == 2
    until(lambda: f"site {name}: its disk is full" in str(status_of(run)["problems"]))
