"""Whole runs on loopback, each site in a folder of its own."""

from __future__ import annotations

import json
import shutil

import pytest

from dd_lightning.cli import main
from dd_lightning.launch.sites.site_file import SiteFile, site_path
from dd_lightning.records.data_account import read_account
from dd_lightning.transport.addresses import free_pair
from tests.pages import EXAMPLES, README, arguments_of, fenced
from tests.sites import LOOPBACK, WAIT_S, commands, status_of
from tests.support.streamed_data import put, write_texts

pytestmark = [pytest.mark.integration, pytest.mark.patient, pytest.mark.timeout(WAIT_S)]
SMALL = (
    "task.module.model=tiny",
    "task.data.sequence_length=16",
    "task.data.validation_samples=8",
    "task.module.optimizer.warmup_steps=0",
    "trainer.max_steps=24",
    "algorithm=streaming",  # each waits for the other, so both train however late one starts
    "algorithm.fragments=2",
    "algorithm.sync_every=6",
    "algorithm.outer.momentum=0.3",
)


def test_the_commands_of_the_readme(tmp_path, monkeypatch):
    from transformers import AutoTokenizer

    home, run = tmp_path / "home", tmp_path / "home" / "run"
    put(home / "sites.yaml", fenced(README, "yaml")[0])
    for path, count in (("home/data/val", 20), ("tokyo/data/ja", 30), ("paris/data/fr", 40)):
        write_texts(tmp_path / path / "a.jsonl", [f"document {n}" for n in range(count)])
    put(tmp_path / "paris/data/fr/photo.png", "no text")
    [launch] = [w for w in arguments_of(README, "dd-lightning") if "launcher=sites" in w]
    with commands() as start:
        started = [start(home, "dd-lightning", *launch, LOOPBACK, *SMALL)]
        started[0].until(site_path(run, "paris").exists)
        edited = SiteFile.read(site_path(run, "paris"))
        edited.settings["algorithm"]["sync_every"] = 30
        edited.write(site_path(run, "paris"))
        for (file,) in arguments_of(README, "dd-lightning", "join"):
            folder = tmp_path / file.removesuffix(".site")
            shutil.copy(run / "sites" / file, folder)
            started.append(start(folder, "dd-lightning", "join", file))
        *at_sites, output = (command.ends_with(0) for command in reversed(started))
    assert all("part 1 of 1 of its files" in one for one in at_sites)
    assert output.count("are ignored") == 1 and "sync_every=30 (the run has 6)" in output
    summary = json.loads((run / "summary.json").read_text())
    tokyo, paris = (read_account(*tmp_path.glob(f"{one}/outputs/*")) for one in ("tokyo", "paris"))
    assert tokyo.read["tokens"] > paris.read["tokens"] > 0
    assert summary["data"]["read"] == tokyo.read + paris.read
    assert "photo.png" in str(summary["data"]["left_out"])
    assert summary["data"]["held_out"] == "the files of task.data.validation"
    assert summary["loss"]["validation"] < summary["loss"]["initial"]
    assert "tokyo" in (run / "report.html").read_text()
    monkeypatch.chdir(home)
    assert main(["export", *arguments_of(README, "dd-lightning", "export")[-1], "--out=hf"]) == 0
    assert AutoTokenizer.from_pretrained(home / "hf")("hello")["input_ids"]


@pytest.mark.slow
def test_a_script_under_torchrun_a_site_that_is_added_and_a_home_that_is_killed(tmp_path):
    script = (EXAMPLES / "train.py").read_text().replace("1000", "100000")
    put(tmp_path / "a" / "train.py", script.replace("devices=1", "devices=2"))
    put(tmp_path / "b" / "train.py", script)
    run = tmp_path / "run"
    launch = ("dd-lightning", "run", "--sites=a", "--folder=run", LOOPBACK)
    paced = ("launcher.step_floor_s=0.1", "checkpoint.every_s=2")
    torchrun = ("python", "-m", "torch.distributed.run", "--nproc-per-node=2", "--no-python")
    torchrun += ("--master-addr=127.0.0.1", f"--master-port={free_pair('127.0.0.1')}")

    def has_merged(name):
        return status_of(run)["learners"].get(name, {}).get("tokens_merged")

    with commands() as start:
        home = start(tmp_path, *launch, *paced, "train.py")
        home.until(site_path(run, "a").exists)
        a = start(tmp_path / "a", *torchrun, "dd-lightning", "join", site_path(run, "a"))
        a.until(lambda: has_merged("a"))
        home.kill()
        home = start(tmp_path, *launch, "launcher.resume=last", "train.py")
        home.until(lambda: "site a:" in home.output)
        assert main(["add-site", str(run), "b"]) == 0
        b = start(tmp_path / "b", "dd-lightning", "join", site_path(run, "b"))
        b.until(lambda: has_merged("b"))
        assert status_of(run)["learners"]["a"]["state"] == "training"
        assert main(["stop", str(run)]) == 0
        for said in (a.ends_with(0), b.ends_with(0)):
            assert "the run was stopped" in said and "its last report stays" not in said
        assert "site b: copy" in home.ends_with(130)
