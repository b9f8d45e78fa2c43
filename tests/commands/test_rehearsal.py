"""`dd-lightning doctor --learner` against a real syncer, alone and as ranks of torchrun."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import threading
from types import SimpleNamespace

import pytest

from dd_lightning.cli import main
from dd_lightning.commands import rehearsal, rehearsal_nodes
from dd_lightning.transport.addresses import free_pair
from dd_lightning.transport.keys import new_keys
from tests.syncer_process import SETTINGS, Syncer

pytestmark = [pytest.mark.integration, pytest.mark.patient]


@pytest.fixture(scope="module")
def syncer(tmp_path_factory):
    folder = tmp_path_factory.mktemp("rehearsal")
    new_keys(folder / "keys", ["0"], "me")
    new_keys(folder / "other", ["0"], "me")
    keys = ["--key", f"{folder}/keys/syncer.key", "--allow", f"{folder}/keys/allowed.yaml"]
    started = Syncer(folder / "run", *keys, *SETTINGS)
    yield SimpleNamespace(address=started.address, folder=folder)
    started.kill()


def findings(capsys, *arguments):
    code = main(["doctor", "--learner", "--json", *arguments])
    found = json.loads(capsys.readouterr().out)["findings"]
    return code, {one["check"]: one for one in found}


def test_a_syncer_that_is_not_there_is_named(capsys):
    address = f"tcp://127.0.0.1:{free_pair('127.0.0.1')}"
    code, found = findings(capsys, "--syncer", address)
    assert code == 1 and found["device"]["works"] and not found["syncer"]["works"]
    assert "Is the syncer running there?" in found["syncer"]["text"]


def test_a_booked_gpu_that_torch_does_not_find(monkeypatch):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "3")
    monkeypatch.setattr(rehearsal.torch.cuda, "is_available", lambda: False)
    with pytest.raises(ValueError, match="would train on the CPU"):
        rehearsal.check_device(rehearsal.Rank())


def test_a_container_s_shared_memory_is_too_little_for_gpus(tmp_path, monkeypatch):
    monkeypatch.setattr(rehearsal.shutil, "disk_usage", lambda _: SimpleNamespace(free=2**26))
    assert "free" in rehearsal.check_shared_memory(tmp_path, has_gpus=False)
    with pytest.raises(ValueError, match="--shm-size"):
        rehearsal.check_shared_memory(tmp_path, has_gpus=True)


def test_a_container_s_locked_memory_is_too_little_between_nodes(tmp_path, monkeypatch):
    check = rehearsal_nodes.check_locked_memory
    monkeypatch.setattr(rehearsal_nodes, "RDMA", tmp_path)
    monkeypatch.setattr(rehearsal_nodes, "STATUS", status := tmp_path / "status")
    monkeypatch.setattr(rehearsal_nodes.resource, "getrlimit", lambda _: (2**23, 2**23))
    assert "takes TCP" in check(nodes=2, has_gpus=True)
    (tmp_path / "uverbs0").touch()
    status.write_text("CapEff:\t00000000a80465fb\n")  # root with IPC_LOCK
    assert check(nodes=2, has_gpus=True) == "no limit"
    status.write_text("CapBnd:\t00000000a80465fb\nCapEff:\t0000000000000000\n")  # another user
    assert "several nodes" in check(nodes=1, has_gpus=True)
    with pytest.raises(ValueError, match="LimitMEMLOCK"):
        check(nodes=2, has_gpus=True)


def test_one_process_times_its_boundary_and_names_a_missing_folder(capsys, tmp_path):
    _, found = findings(capsys, "--folder", str(tmp_path / "gone"), "--parameters", "1e6")
    assert "cannot write into" in found["folder"]["text"] and found["id"]["works"]
    assert re.search(r"24 fragments, all ranks wait \d", found["boundary"]["text"])


def test_a_check_that_hangs_is_a_finding():
    never = threading.Event()
    found = rehearsal._bounded("collectives", never.wait, 0.01)
    never.set()
    assert found.hangs and not found.works


@pytest.mark.slow
def test_the_key_of_another_run_is_refused(syncer, capsys):
    key = f"{syncer.folder}/other/learner-0.key"
    code, found = findings(capsys, "--syncer", syncer.address, "--key", key)
    assert code == 1 and "key" in found["syncer"]["text"]


@pytest.mark.slow
def test_two_ranks_rehearse_without_joining(syncer):
    command = [sys.executable, "-m", "torch.distributed.run", "--nproc-per-node", "2"]
    command += ["--master-addr", "127.0.0.1", "--master-port", str(free_pair("127.0.0.1"))]
    command += ["-m", "dd_lightning.cli", "doctor", "--learner"]
    own = {"DD_SYNCER": syncer.address, "DD_KEY": f"{syncer.folder}/keys/learner-0.key"}
    done = subprocess.run(command, env=os.environ | own, capture_output=True, text=True)
    print(done.stdout)
    assert done.returncode == 0, done.stdout + done.stderr
    assert done.stdout.count("gloo connects") == 2
    assert done.stdout.count("all ranks see") == 2 and done.stdout.count("all ranks wait") == 1
    (rate,) = re.findall(r"encrypted, round trip \S+ ms, upload (\S+) Mbit", done.stdout)
    assert float(rate.replace(",", "")) > 0
    assert '"join"' not in (syncer.folder / "run" / "tape.jsonl").read_text()
