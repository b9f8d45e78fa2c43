"""What each release stored is exported, reported, replayed and resumed by today's code."""

import json
import os
import shutil
import subprocess
import tarfile
from multiprocessing import forkserver
from pathlib import Path

import pytest
import torch
import yaml
from hydra.utils import instantiate

from dd_lightning.cli import main
from dd_lightning.records import read_tape
from dd_lightning.syncer import newest_checkpoint
from dd_lightning.theta import read_checkpoint
from tests.compatibility import loops, streams
from tests.compatibility.test_names import FOLDER, RELEASES
from tests.compatibility.train import STEPS, Model
from tests.forked import Forked

pytestmark = [pytest.mark.integration, pytest.mark.patient, pytest.mark.timeout(400)]
WAIT_S = 300
since_0_2 = pytest.mark.parametrize(
    "release", [name for name in RELEASES if "mixed" in RELEASES[name]["commands"]], indirect=True
)


@pytest.fixture(params=RELEASES)
def release(request, tmp_path, monkeypatch):
    """Its record; the current folder has what it stored."""
    with tarfile.open(FOLDER / f"{request.param}.tar.xz") as archive:
        archive.extraction_filter = getattr(tarfile, "tar_filter", None)  # from Python 3.11.4 on
        archive.extractall(tmp_path)
    forkserver.ensure_running()  # it finds `tests` by the folder that it starts in
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("DD_DATA", raising=False)
    return RELEASES[request.param]


@pytest.fixture
def start(tmp_path):
    """Starts `python -m MODULE` in the current folder; ends what a failed test leaves."""
    started = []

    def begin(module, *arguments, **variables):
        with open(tmp_path / "errors", "a") as errors:
            given = {"stdout": subprocess.PIPE, "stderr": errors, "env": os.environ | variables}
            started.append(Forked(module, *arguments, **given))
        return started[-1]

    yield begin
    for process in started:
        process.kill()
        process.stdout.close()


def events(run, kind):
    return [event for event in read_tape(Path(run, "tape.jsonl")) if event["event"] == kind]


def within(old, new):
    """Whether all that `old` has is in `new`, which may have more."""
    if isinstance(old, dict):
        return all(key in new and within(value, new[key]) for key, value in old.items())
    return new == (pytest.approx(old) if isinstance(old, float) else old)


def cut_of(run):
    (manifest,) = Path(run, "syncer/cuts").glob("*.json")
    return manifest.stem


def test_export_gives_what_the_release_exported(release):
    assert main(["export", "kit", "--out", "now.ckpt"]) == 0
    then, now = (torch.load(name, weights_only=True) for name in ("exported.ckpt", "now.ckpt"))
    torch.testing.assert_close(now["state_dict"], then["state_dict"], rtol=0, atol=0)
    assert within(then["hyper_parameters"], now["hyper_parameters"])


def test_a_cut_of_a_users_script_is_exported(release):
    module = f"{Model.__module__}.Model"
    assert main(["export", "own", "--cut", cut_of("own"), "--module", module, "--out", "m"]) == 0
    assert not Model.load_from_checkpoint("m").net[1].running_mean.eq(0).all()


def test_the_report_has_the_releases_summary(release):
    then = json.loads(Path("kit/summary.json").read_text())
    Path("kit/summary.json").unlink()
    assert main(["report", "kit"]) == 0 and Path("kit/report.html").is_file()
    now = json.loads(Path("kit/summary.json").read_text())
    assert [key for key in then if not within({key: then[key]}, now)] == []


def test_prepared_data_are_read_as_then(release):
    (prepared,) = Path("data").glob("text-*/manifest.json")
    settings = yaml.safe_load(Path("kit/config.yaml").read_text())["task"]["data"]
    del settings["num_shards"]
    data = instantiate(settings, source="shards", path=str(prepared.parent))
    data.prepare_data()
    data.setup("fit")
    torch.testing.assert_close(next(iter(data.val_dataloader())), torch.load("validation_batch.pt"))


@pytest.mark.filterwarnings("ignore")  # those of the run
def test_a_tape_is_equal_or_of_an_earlier_version(release, capsys):
    code = main(["replay", "kit"])
    said = capsys.readouterr()
    is_earlier = code == 2 and "of an earlier version, dd-lightning 0." in said.err
    assert is_earlier or (code == 0 and said.out.startswith("equal")), said


def settings_of_own():
    return read_checkpoint(newest_checkpoint(Path("own/syncer"))).state["config"]["algorithm"]


def assert_went_on(run, learners):
    first, second = events(run, "syncer_start")
    joins = [event for event in events(run, "join") if event["t_s"] >= second["t_s"]]
    assert {event["learner"] for event in joins if event["state_from"] == "checkpoint"} == learners
    assert any(event["epoch"] > first["epoch"] for event in events(run, "merge"))
    assert json.loads(Path(run, "summary.json").read_text())["status"] == "finished"


@pytest.mark.parametrize("from_cut", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_syncer_and_scripts_resume_with_their_commands_and_keys(release, start, from_cut):
    resume_own(release, start, settings_of_own(), ["--cut", cut_of("own")] * from_cut)


@since_0_2
@pytest.mark.parametrize("from_cut", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_a_syncer_without_its_disk_resumes_from_the_mirror(release, start, from_cut):
    then, cut = settings_of_own(), ["--cut", cut_of("own")] * from_cut
    shutil.rmtree("own")
    resume_own(release, start, then, cut)


def resume_own(release, start, then, cut):
    syncer = start("dd_lightning.cli", *release["commands"]["own"], "--resume", *cut)
    listening = syncer.stdout.readline()
    assert listening, Path("errors").read_text()
    processes = [syncer]
    for name in "ab":
        file = next(Path(name).glob("**/cuts/*.ckpt")) if cut else f"{name}/last.ckpt"
        given = {"DD_LEARNER": name, "DD_KEY": f"keys/learner-{name}.key"}
        given["DD_SYNCER"] = json.loads(listening)["listening"]
        processes.append(start("tests.compatibility.train", name, "0.01", str(file), **given))
    assert [process.wait(WAIT_S) for process in processes] == [0] * 3, Path("errors").read_text()
    assert_went_on("own", {"a", "b"})
    assert max(event["step"] for event in events("own", "learner_stats")) == STEPS
    now = settings_of_own()
    assert {key: now[key] for key in then} == then


@pytest.mark.slow
@pytest.mark.parametrize("from_cut", [False, True])
def test_an_experiment_resumes_with_its_command(release, start, from_cut):
    resume = f"launcher.resume={cut_of('kit') if from_cut else 'last'}"
    launcher = start("dd_lightning.cli", *release["commands"]["kit"], resume)
    assert launcher.wait(WAIT_S) == 0, Path("errors").read_text()
    assert_went_on("kit", {"0", "1"})


@since_0_2
@pytest.mark.slow
def test_the_other_loops_resume_from_their_own_files(release, start):
    syncer = start("dd_lightning.cli", *release["commands"]["mixed"], "--resume")
    address = json.loads(syncer.stdout.readline())["listening"]
    learners = [
        start(loops.__name__, name, "resume", DD_LEARNER=name, DD_SYNCER=address)
        for name in loops.LOOPS
    ]
    assert [one.wait(WAIT_S) for one in (*learners, syncer)] == [0] * 4, Path("errors").read_text()
    assert_went_on("mixed", set(loops.LOOPS))
    made = [int(one.stdout.read().splitlines()[-1]) for one in learners]
    assert max(made) == loops.STEPS - loops.SAVED_AT


@since_0_2
@pytest.mark.filterwarnings("ignore")  # Lightning's, about a resume within an epoch
@pytest.mark.parametrize("name", streams.STREAMS)
def test_a_stream_goes_on_with_the_batches_that_followed_then(release, name):
    now = streams.read(name, streams.STEPS, f"streams/{name}.ckpt").lightning_module.batches
    then = json.loads(Path(f"streams/{name}.json").read_text())
    assert [{key: batch[key] for key in then[0]} for batch in now] == then
