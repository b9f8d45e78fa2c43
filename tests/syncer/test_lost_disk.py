"""The syncer's machine is lost with its disk. No learner stops, and merges go on."""

from __future__ import annotations

import shutil
import signal

import pytest

from dd_lightning.records import read_tape, summarize
from dd_lightning.syncer.folder import newest_checkpoint
from dd_lightning.syncer.settings import parse
from dd_lightning.theta import read_checkpoint
from tests.support.servers import s3_server
from tests.support.unattended import SETTINGS, Unattended
from tests.syncer_process import END_S, until

pytestmark = [pytest.mark.integration, pytest.mark.patient, pytest.mark.timeout(600)]
slow = pytest.mark.slow
SHARDS = [1, pytest.param(2, marks=slow)]


def lose_it_twice(run: Unattended, url: str, *learners: str) -> None:
    """The second time in the middle of an upload. Restarts are given no settings."""
    mirror = ("--auto-resume", "--mirror", url)
    run.start_syncers(*mirror, *SETTINGS)
    run.start_learners(*learners)
    run.until_all_are_merged(epoch=1)
    run.until_mirrored()
    run_id = run.status()["run_id"]
    run.lose_disk()
    run.start_syncers(*mirror, module="tests.support.dying_syncer")
    assert run.syncers[0].wait(END_S) == -signal.SIGKILL
    run.lose_disk()
    run.start_syncers("--resume", "--mirror", url)
    assert run.said["resumed"]["checkpoint"].startswith("step-2-")
    run.until_all_are_merged(epoch=3)
    until(lambda: (run.part() / "syncer" / "step-1-0.ckpt").exists())  # the history comes back
    summary = run.stop()
    tape = list(read_tape(run.part() / "tape.jsonl"))
    assert [one["epoch"] for one in tape if one["event"] == "syncer_start"] == [1, 2, 3]
    assert summary == summarize(tape)
    state = read_checkpoint(newest_checkpoint(run.part() / "syncer")).state
    assert (state["run_id"], state["config"]["algorithm"]["outer"]["lr"]) == (run_id, 0.6)
    shard = ["--shard", f"0/{run.shards}"] * (run.shards > 1)
    again = ["--run-dir", str(run.folder / "empty"), *mirror, *shard]
    with pytest.raises(ValueError, match=f"Its run {run_id} has ended"):
        parse(again)
    past = parse([*again, "--resume"]).past
    assert past.mirrored.copies[0].checkpoint == f"syncer/step-3-{state['core']['merges']}.ckpt"


@pytest.mark.parametrize("shards", SHARDS)
def test_it_goes_on_from_a_mirror_in_a_folder(tmp_path, shards) -> None:
    with Unattended(tmp_path, shards) as run:
        lose_it_twice(run, str(tmp_path / "mirror"))


@slow
@pytest.mark.parametrize("shards", [1, 2])
def test_it_goes_on_from_a_mirror_in_s3(tmp_path, shards) -> None:
    with s3_server(tmp_path), Unattended(tmp_path, shards) as run:
        lose_it_twice(run, "s3://runs/a")


@pytest.mark.parametrize("shards", SHARDS)
def test_it_goes_on_from_its_learners_and_from_an_older_backup(tmp_path, shards) -> None:
    with Unattended(tmp_path, shards) as run:
        run.start_syncers(*SETTINGS)
        run.start_learners()
        run.until_all_are_merged(epoch=1)
        # until it applies a merge, a learner holds all of its work and none is `unrecorded`
        until(lambda: any(one["version"][1] for one in run.events("apply")))
        run.kill_syncers()
        run_id = run.status()["run_id"]
        shutil.copytree(run.run_dir, tmp_path / "backup")
        run.lose_disk()

        run.start_syncers()  # by mistake, as a new run
        until(lambda: "or with --from-learners" in run.log)
        run.kill_syncers()
        for epoch in (2, 3):
            run.start_syncers("--resume", "--from-learners")
            run.until_all_are_merged(epoch=epoch)
            assert run.status()["run_id"] == run_id and run.status()["sync_every"] == 4
            assert run.log.count("Lost: the outer momentum") == epoch - 1
            assert "unrecorded" in {one["cause"] for one in run.events("lost")}
            run.lose_disk()

        shutil.copytree(tmp_path / "backup", run.run_dir)
        run.start_syncers("--resume")
        assert run.said["resumed"]["epoch"] == 2
        run.until_all_are_merged(epoch=4)
        run.stop()


@slow
def test_it_goes_on_from_restarted_learners_and_takes_one_that_nobody_planned(tmp_path) -> None:
    with Unattended(tmp_path) as run:
        run.start_syncers(*SETTINGS)
        run.start_learners("--folder", str(tmp_path))
        run.until_all_are_merged(epoch=1)
        until(lambda: {one["learner"] for one in run.events("learner_checkpoint")} == {"0", "1"})
        run.lose_disk()
        for learner in run.learners:
            learner.kill()
            learner.wait(END_S)
        run.start_syncers("--resume", "--from-learners", *SETTINGS)
        run.start_learners("--folder", str(tmp_path), ids="201")  # nobody planned learner 2
        run.until_all_are_merged(epoch=1)
        joins = {one["learner"]: one for one in run.events("join")}
        assert all(joins[one]["state_from"] == "checkpoint" for one in "01")
        assert all(joins[one]["state_step"] >= 10 for one in "01")
        assert {joins[one]["data_slot"] for one in "012"} == {0, 1}  # whoever came last shares one
        run.stop()


@slow
def test_a_syncer_that_was_replaced_ends_and_its_learners_go_over(tmp_path) -> None:
    mirror = ("--mirror", str(tmp_path / "mirror"))
    (tmp_path / "new").mkdir()
    with Unattended(tmp_path) as old, Unattended(tmp_path / "new") as new:
        old.start_syncers(*mirror, *SETTINGS)
        name = tmp_path / "name"  # stands for a DNS name: learners look it up at every attempt
        name.symlink_to(old.run_dir)
        old.address = str(name)
        old.start_learners()
        old.until_all_are_merged(epoch=1)
        old.until_mirrored()
        new.start_syncers("--resume", *mirror)
        name.unlink()
        name.symlink_to(new.run_dir)
        assert old.syncers[0].wait(END_S) == 1 and "may not write any more" in old.log
        new.learners = old.learners
        new.until_all_are_merged(epoch=2)
        new.stop()
