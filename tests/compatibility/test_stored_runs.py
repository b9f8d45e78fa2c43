"""What each release stored is exported, reported, replayed and resumed by today's code."""

import csv
import json
import os
import shutil
import signal
import subprocess
import sys
import tarfile
from multiprocessing import forkserver
from pathlib import Path

import msgspec
import pytest
import torch
import yaml
from hydra.utils import instantiate

from dd_lightning.cli import main
from dd_lightning.launch.sites.site_file import SiteFile
from dd_lightning.records import read_tape
from dd_lightning.syncer.folder import newest_checkpoint
from dd_lightning.syncer.history import read_history
from dd_lightning.syncer.parts import syncer_folders
from dd_lightning.theta import read_checkpoint
from tests.compatibility import loops, sharded, streams
from tests.compatibility.rounding import ONLY_AVX2, rounding
from tests.compatibility.train import STEPS, Model
from tests.draws import in_turn
from tests.forked import Forked
from tests.sites import commands
from tests.sweeps import stamps
from tests.warm_launcher import launch

pytestmark = [pytest.mark.integration, pytest.mark.patient, pytest.mark.timeout(400)]
WAIT_S = 300
ONE_OF_TWO = ("tests.together", ".", "2", "tests.compatibility.train")
FOLDER = Path(__file__).parent / "releases"
RELEASES = {file.stem: json.loads(file.read_text()) for file in sorted(FOLDER.glob("*.json"))}
NEWEST = "c7ae7a7"  # what the others stored is opened in the slow suite


def having(command):
    names = [name for name in RELEASES if command in RELEASES[name]["commands"]]
    return [pytest.param(name, marks=[pytest.mark.slow] * (name != NEWEST)) for name in names]


since_0_2, since_0_3, since_0_4, since_0_5, since_0_6, since_0_7, since_0_9 = (
    pytest.mark.parametrize("release", having(command), indirect=True)
    for command in ("mixed", "sites", "thin", "shared", "sealed", "steered", "syncers")
)


def unpack(file, folder):
    with tarfile.open(file) as archive:
        archive.extractall(folder, filter="tar")


@pytest.fixture(params=having("kit"))
def release(request, tmp_path, monkeypatch):
    """Its record; the current folder has what it stored."""
    for part in FOLDER.glob(f"{request.param}*.tar.xz"):
        if ".task-" not in part.name:  # test_stored_tasks.py opens those
            unpack(part, tmp_path)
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
    if isinstance(old, list):
        return len(old) == len(new) and all(map(within, old, new))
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


def test_a_tape_is_equal_or_of_an_earlier_version(release):
    """A newer processor is held to the instructions of the one that wrote the tape."""
    variables = os.environ | (ONLY_AVX2 if " AVX2 " in release.get("rounding", "") else {})
    command = [sys.executable, "-m", "dd_lightning.cli", "replay", "kit"]
    said = subprocess.run(command, env=variables, capture_output=True, text=True, timeout=WAIT_S)
    is_earlier = said.returncode == 2 and "of an earlier version, dd-lightning 0." in said.stderr
    assert is_earlier or (said.returncode == 0 and said.stdout.startswith("equal")), said


@pytest.mark.slow
@pytest.mark.parametrize("release", ["e014ffb"], indirect=True)
@pytest.mark.filterwarnings("ignore")  # those of the run
def test_a_tape_whose_merges_followed_other_rules_is_refused(release, capsys):
    assert any(one.get("warm_up") for one in events("study/0", "merge"))
    assert main(["replay", "study/0"]) == 2
    assert "of an earlier version, dd-lightning 0.4.0" in capsys.readouterr().err


def settings_of_own():
    return read_checkpoint(newest_checkpoint(Path("own/syncer"))).state["config"]["algorithm"]


def assert_reached(run, steps, own_steps):
    """Under the run's clock, learners skip or repeat steps, so the run's own progress counts."""
    folder = Path(run, "syncer")
    algorithm = read_checkpoint(newest_checkpoint(folder)).state["config"]["algorithm"]
    if algorithm["clock"] == "own":
        assert own_steps == steps
    else:  # the clock corrects only a learner that is some steps away from it
        assert abs(read_history(folder)[0].step - steps) < algorithm["sync_every"]


def assert_went_on(run, learners):
    first, second = events(run, "syncer_start")
    joins = [event for event in events(run, "join") if event["t_s"] >= second["t_s"]]
    assert {event["learner"] for event in joins if event["state_from"] == "checkpoint"} == learners
    assert any(event["epoch"] > first["epoch"] for event in events(run, "merge"))
    assert json.loads(Path(run, "summary.json").read_text())["status"] == "finished"


@pytest.mark.parametrize("from_cut", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_syncer_and_scripts_resume_with_their_commands_and_keys(release, start, from_cut):
    resume_own(release, start, settings_of_own(), ["--cut", cut_of("own")] * from_cut)


@pytest.mark.parametrize("release", ["519c8c0"], indirect=True)
def test_a_run_that_was_stored_with_whole_epochs_keeps_them(release, start):
    resume_own(release, start, settings_of_own(), [])
    saved = torch.load(max(Path("a").glob("last*.ckpt"), key=os.path.getmtime), weights_only=True)
    assert (saved["global_step"], saved["epoch"]) == (STEPS, STEPS // 32)  # 32 batches an epoch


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
        processes.append(start(*ONE_OF_TWO, name, "0.01", str(file), **given))
    assert [process.wait(WAIT_S) for process in processes] == [0] * 3, Path("errors").read_text()
    assert_went_on("own", {"a", "b"})
    assert_reached("own", STEPS, max(event["step"] for event in events("own", "learner_stats")))
    now = settings_of_own()
    assert {key: now[key] for key in then} == then


@pytest.mark.slow
@pytest.mark.parametrize(
    ("release", "from_cut"),
    sorted({*in_turn(sorted(RELEASES), (False, True)), (NEWEST, False), (NEWEST, True)}),
    indirect=["release"],
)
def test_an_experiment_resumes_with_its_command(release, tmp_path, from_cut):
    resume = f"launcher.resume={cut_of('kit') if from_cut else 'last'}"
    (_, *words), log = release["commands"]["kit"], tmp_path / "printed"
    assert launch([*words, resume], log, dict(os.environ), WAIT_S) == 0, log.read_text()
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
    assert_reached("mixed", loops.STEPS, loops.SAVED_AT + max(made))
    assert max(made) < loops.STEPS


@since_0_2
@pytest.mark.filterwarnings("ignore")  # Lightning's, about a resume within an epoch
@pytest.mark.parametrize("name", streams.STREAMS)
def test_a_stream_goes_on_with_the_batches_that_followed_then(release, name):
    now = streams.read(name, streams.STEPS, f"streams/{name}.ckpt").lightning_module.batches
    then = json.loads(Path(f"streams/{name}.json").read_text())
    assert [{key: batch[key] for key in then[0]} for batch in now] == then


@since_0_3
def test_a_site_file_opens_with_all_its_fields(release):
    path = Path("tokyo/tokyo.site")
    then, file = yaml.safe_load(path.read_text()), SiteFile.read(path)
    now = msgspec.to_builtins(file)
    del then["format"]
    then.pop("length", None)  # nothing read it
    settings = then["settings"]
    if settings["algorithm"].pop("auto_version", 1) == 1:  # what `auto` meant then has names now
        for name, explicit in (("merge", "adaptive"), ("apply", "mix")):
            if settings["algorithm"][name] == "auto":
                settings["algorithm"][name] = explicit
    for group, name, meant in (("checkpoint", "history", 12), ("network", "learner_regions", [])):
        if settings[group][name] is None:  # and so has what `null` meant
            settings[group][name] = meant
    assert within(then, now) and file.experiment.trainer["max_steps"] == STEPS
    del now["settings"]["algorithm"]["sync_every"]
    assert not within(then, now), "a lost field must be noticed"


@since_0_3
def test_the_history_is_listed_as_then(release):
    for folder, then in json.loads(Path("histories.json").read_text()).items():
        now = msgspec.to_builtins(read_history(Path(folder)))
        assert len(now) == len(then) > 0 and all(map(within, then, now))


@since_0_3
def test_a_rollback_of_the_release_is_undone(release):
    def weights(run):
        return read_checkpoint(newest_checkpoint(Path(run, "syncer"))).values

    assert not all(map(torch.equal, weights("rolled").values(), weights("own").values()))
    (rollback,) = events("rolled", "rollback")
    assert main(["rollback", "rolled", "--to-checkpoint", rollback["left"]]) == 0
    torch.testing.assert_close(weights("rolled"), weights("own"), rtol=0, atol=0)


@since_0_3
@pytest.mark.slow
def test_a_run_that_was_rolled_back_resumes(release, start):
    for folder in ("own", "mirror"):
        shutil.rmtree(folder)
    Path("rolled").rename("own")
    resume_own(release, start, settings_of_own(), [])
    assert len(json.loads(Path("own/summary.json").read_text())["rollbacks"]) == 1


@since_0_3
@pytest.mark.slow
def test_a_finished_sweep_is_still_finished_and_is_reported(release, start, capsys):
    then = stamps(Path("sweep"))
    launcher = start("dd_lightning.cli", *release["commands"]["sweep"])
    assert launcher.wait(WAIT_S) == 0, Path("errors").read_text()
    assert stamps(Path("sweep")) == then and len(then) == 2
    assert "algorithm.fragments=" not in Path("errors").read_text()  # `auto` chooses as it did
    assert "evaluate.points=" not in Path("errors").read_text()  # every job gets them
    assert main(["report", "sweep", "--json"]) == 0
    report = json.loads(capsys.readouterr().out)
    assert len(report["runs"]) == 2 and report["study"]


def state_of(run):
    return read_checkpoint(newest_checkpoint(Path(run, "syncer"))).state["core"]


def assert_keeps_its_fields(then, now):
    """A syncer's state after a resume has every field that it had, and the same algorithm."""
    # "sources" is of 0.5.0, and "reanchor" of 0.9.0, whose recoveries could be saved half done.
    # Only a checkpoint from a time at which learners train has a "loss".
    assert then.keys() - now.keys() <= {"sources", "reanchor", "loss"}
    assert within(then["config"]["algorithm"], now["config"]["algorithm"])
    for key in ("run_id", "fingerprint", "tensors", "slots", "meaning"):
        assert within(then[key], now[key]), key
    assert now["merges"] > then["merges"] and now["tokens_merged"] > then["tokens_merged"]


def newest_fields(run, combine):
    """The fields of the status, and the combined ones of each kind of row since the last start."""
    rows = list(read_tape(run / "tape.jsonl"))
    rows = rows[rows.index(events(run, "syncer_start")[-1]) :]
    found = {("status", key) for key in json.loads((run / "syncer/status.json").read_text())}
    for kind in ("syncer_start", "join", "contribution", "merge", "apply", "checkpoint"):
        keys = combine(*(set(row) for row in rows if row["event"] == kind))
        found |= {(kind, key) for key in keys}
    return found


@since_0_4
def test_a_run_with_a_thin_site_resumes(release, tmp_path):
    def merges_of_the_thin_site():
        new = [one for one in events("thin", "merge") if one["epoch"] > then["epoch"]]
        return sum("1" in one["contributors"] for one in new)

    then, joins = state_of("thin"), len(events("thin", "join"))
    assert "1" in then["links"]
    with commands() as run:
        resume = [*release["commands"]["thin"], "launcher.resume=last", "wide.py"]
        launcher = run(tmp_path, "dd-lightning", *resume)
        launcher.until(lambda: merges_of_the_thin_site() >= 6)
        launcher.process.send_signal(signal.SIGINT)
        launcher.ends_with(130)
    came_back = {(one["learner"], one["state_from"]) for one in events("thin", "join")[joins:]}
    assert came_back >= {("0", "checkpoint"), ("1", "checkpoint")}
    assert "1" in state_of("thin")["links"] and not events("thin", "guard")
    assert_keeps_its_fields(then, state_of("thin"))


@since_0_4
@pytest.mark.parametrize("from_cut", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_two_syncers_resume(release, start, from_cut):
    first = "shards/shard-0-of-2"
    then = state_of(first)
    resume = [*release["commands"]["shards"], "--resume", *["--cut", "c1"] * from_cut]
    processes = [start("dd_lightning.cli", *resume, "--shard", one) for one in ("0/2", "1/2")]
    listening = [syncer.stdout.readline() for syncer in processes]
    assert all(listening), Path("errors").read_text()
    both = ",".join(json.loads(line)["listening"] for line in listening)
    for name in "cd":
        file = next(Path(name).glob("**/cuts/*.ckpt")) if from_cut else f"{name}/last.ckpt"
        given = {"DD_LEARNER": name, "DD_SYNCER": both}
        processes.append(start(*ONE_OF_TWO, name, "0.03", str(file), **given))
    assert [process.wait(WAIT_S) for process in processes] == [0] * 4, Path("errors").read_text()
    assert_went_on(first, {"c", "d"})
    assert state_of(first)["tokens_merged"] > then["tokens_merged"]
    assert {one["fragment"] for one in events(first, "merge")} == {0, 1}
    assert main(["report", first]) == 0


@since_0_4
def test_two_syncers_are_exported_and_rolled_back(release):
    def exported(run, *words):
        assert main(["export", run, "--format", "state_dict", "--out", "now", *words]) == 0
        return torch.load("now")

    newest, initial = exported("shards"), exported("shards", "--step", "0")
    assert newest.keys() == initial.keys() == torch.load("shards.pt").keys()
    step = read_history(syncer_folders(Path("shards"))[0])[0].step
    at_step = exported("shards", "--step", str(step))  # another syncer's newest part may be later
    assert main(["rollback", "shards", "--to-step", str(step), "--into", "branch"]) == 0
    assert main(["rollback", "shards", "--to-step", "0"]) == 0
    torch.testing.assert_close(exported("shards"), initial, rtol=0, atol=0)
    shutil.rmtree("shards")
    torch.testing.assert_close(exported("branch"), at_step, rtol=0, atol=0)


@since_0_4
def test_a_cut_of_two_syncers_is_exported_as_then(release):
    assert main(["export", "shards", "--cut", "c1", "--format", "state_dict", "--out", "now"]) == 0
    torch.testing.assert_close(torch.load("now"), torch.load("shards.pt"), rtol=0, atol=0)


@since_0_4
def test_a_study_is_reported_with_the_numbers_of_the_release(release, capsys):
    table = Path("study/study_runs.csv")
    then = json.loads(Path("study.json").read_text())
    columns = next(csv.reader(table.read_text().splitlines()))
    table.write_text("")  # Without this file, a report takes the others for a user's.
    assert main(["report", "study", "--json"]) == 0
    now = json.loads(capsys.readouterr().out)
    for verdict in ("answer", "reasons", "best"):  # which a report no longer gives
        then["study"].pop(verdict, None)
    assert set(then["study"].pop("measures")) <= set(now["study"]["measures"])
    assert len(then["runs"]) == 4 and then["study"] and within(then, now)
    assert set(columns) <= set(next(csv.reader(table.read_text().splitlines())))


@since_0_7
@pytest.mark.filterwarnings("ignore")  # those of the run
def test_a_tape_with_thin_links_is_replayed(release, capsys):
    if rounding() != release["rounding"]:
        pytest.skip("this torch or processor rounds otherwise than the one that wrote the tape")
    assert (1, 2) in {(one["up_bits"], one["down_bits"]) for one in events("study/0", "link")}
    code = main(["replay", "study/0"])
    if "syncers" in release["commands"]:
        assert code == 0
    else:  # before 0.9.0, updates in 2 bits and 1 bit had another scale
        assert code == 2 and "of an earlier version" in capsys.readouterr().err


@since_0_7
@pytest.mark.filterwarnings("ignore")  # those of the run
def test_a_tape_with_late_merges_is_replayed(release):
    if rounding() != release["rounding"]:
        pytest.skip("this torch or processor rounds otherwise than the one that wrote the tape")
    assert len(events("late", "lost")) < len(events("late", "apply")) / 2  # they are rebased
    assert main(["replay", "late"]) == 0


@since_0_5
def test_a_compressed_tape_is_read_as_then(release):
    assert len(list(Path("shared/tape.jsonl.parts").iterdir())) >= 2
    then = json.loads(Path("shared.json").read_text())
    assert within(then, list(read_tape(Path("shared/tape.jsonl"))))


@since_0_5
def test_copies_that_shared_a_folder_resume(release, start):
    def saved():
        """By folder. Lightning adds `last-v1.ckpt` in a folder that has moved."""
        files = sorted(Path("saved").glob("**/last*.ckpt"), key=os.path.getmtime)
        return {file.parent: torch.load(file, weights_only=True) for file in files}

    then, saved_then = state_of("shared"), saved()
    syncer = start("dd_lightning.cli", *release["commands"]["shared"], "--resume")
    address = json.loads(syncer.stdout.readline())["listening"]
    script = (*ONE_OF_TWO, "saved", "0.03", "saved/last.ckpt")
    learners = [start(*script, DD_LEARNER=name, DD_SYNCER=address) for name in "ef"]
    assert [one.wait(WAIT_S) for one in (*learners, syncer)] == [0] * 3, Path("errors").read_text()
    assert_went_on("shared", {"e", "f"})
    assert_keeps_its_fields(then, state_of("shared"))
    assert len(saved_then) == 2 and saved().keys() == saved_then.keys()
    for folder, now in saved().items():
        before = saved_then[folder]
        assert now["global_step"] > before["global_step"]
        # Only a loader that is not dealt saves how its order was drawn.
        assert before["decoupled_diloco"].keys() - {"order"} <= now["decoupled_diloco"].keys()
        assert now["decoupled_diloco"]["learner"] == before["decoupled_diloco"]["learner"]
    assert len({one["rule"].split()[0] for one in events("shared", "merge")}) == 1, "another rule"


@since_0_6
@pytest.mark.slow
def test_a_sealed_mirror_is_taken_over_with_its_recovery_key(release, start):
    words = "launcher.resume=last launcher.mirror=sealed launcher.recovery_key=recovery.key"
    launcher = start("dd_lightning.cli", "launch", "hydra.run.dir=new", *words.split())
    assert launcher.wait(WAIT_S) == 0, Path("errors").read_text()
    first, second = events("new", "syncer_start")
    assert second["epoch"] > first["epoch"] and all(merges for _, merges in second["versions"])
    assert_reached("new", STEPS, STEPS)


@since_0_6
def test_a_learners_saved_last_work_is_handed_in(release, start):
    def distance():
        values = read_checkpoint(newest_checkpoint(Path("unsent/syncer"))).values
        return (values["net.0.weight"] - saved["net.0.weight"]).norm()

    (part,) = torch.load("unsent.pt", weights_only=True)["parts"]
    saved = {name: one for fragment in part["values"] for name, one in fragment.items()}
    before = distance()
    syncer = start("dd_lightning.cli", *release["commands"]["unsent"], "--resume")
    address = json.loads(syncer.stdout.readline())["listening"]
    given = {"DD_SYNCER": address, "DD_UNSENT": "unsent.pt"}
    learner = start("dd_lightning.learner.exchange.unsent", **given)
    assert learner.wait(WAIT_S) == 0 and syncer.wait(WAIT_S) == 0, Path("errors").read_text()
    assert not Path("unsent.pt").exists() and distance() < 0.1 * before
    assert_reached("unsent", STEPS, STEPS)


@since_0_6
@pytest.mark.slow
def test_two_ranks_resume_from_a_folder_of_shards(release, start):
    assert len(list(Path("sharded.ckpt").glob("shards-*/*.distcp"))) == 2
    syncer = start("dd_lightning.cli", *release["commands"]["fsdp"], "--resume")
    given = {"DD_LEARNER": "h", "DD_SYNCER": json.loads(syncer.stdout.readline())["listening"]}
    script = [sys.executable, sharded.__file__, "sharded.ckpt"]
    subprocess.run(script, env=os.environ | given, check=True, timeout=WAIT_S)
    assert syncer.wait(WAIT_S) == 0, Path("errors").read_text()
    assert_went_on("fsdp", {"h"})
    then, now = torch.load("moments_saved.pt"), torch.load("moments_loaded.pt")
    torch.testing.assert_close(now, then, rtol=0, atol=0)


@since_0_7
@pytest.mark.slow
def test_a_steered_run_goes_on_with_its_changed_settings(release, start):
    words = "launch hydra.run.dir=steered launcher.resume=last trainer.max_steps=72"
    assert start("dd_lightning.cli", *words.split()).wait(WAIT_S) == 0, Path("errors").read_text()
    saved = torch.load("steered/learners/0/checkpoints/last.ckpt", weights_only=True)
    assert saved["global_step"] > 48
    assert set(saved["lr_schedulers"][0]["base_lrs"]) == {1e-3}


@since_0_7
def test_a_data_parallel_run_opens_and_its_command_gives_the_same_result(release, start):
    words = [word.replace("dir=baseline", "dir=again") for word in release["commands"]["baseline"]]
    assert start("dd_lightning.cli", *words).wait(WAIT_S) == 0, Path("errors").read_text()
    then, now = events("baseline", "all_reduce"), events("again", "all_reduce")
    for field in ("loss", "t_s"):
        assert [row[field] for row in now] == pytest.approx([row[field] for row in then], rel=1e-5)
    assert main(["evaluate", "baseline"]) == 0


@since_0_9
def test_a_launch_with_two_syncers_is_exported_as_then_and_reported(release):
    assert main(["export", "syncers", "--format", "state_dict", "--out", "now"]) == 0
    torch.testing.assert_close(torch.load("now"), torch.load("syncers.pt"), rtol=0, atol=0)
    assert main(["report", "syncers"]) == 0 and Path("syncers/report.html").is_file()


@since_0_9
@pytest.mark.slow
def test_a_launch_with_two_syncers_resumes(release, start):
    words = "launch hydra.run.dir=syncers launcher.resume=last"
    assert start("dd_lightning.cli", *words.split()).wait(WAIT_S) == 0, Path("errors").read_text()
    assert_went_on("syncers", {"0", "1"})
