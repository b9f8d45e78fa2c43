"""Records a release for the compatibility tests. Run it once, with that release's Python:

    RELEASE_VENV/bin/python tests/compatibility/record.py NAME [PART ...]

`releases/NAME.json` gets the commands that were run, and how the machine rounds. Each part is an
archive `releases/NAME.PART.tar.xz` of runs, most of them interrupted. Their keys protect nothing.

- scripts: `own/` is a syncer with two copies of `train.py` and a `mirror/`, and `rolled/` is that
  run after a rollback. `mixed/` has the loops of `loops.py`, `streams/` positions in streamed data.
- kit: `kit/` is a run of `dd-lightning launch`, with its prepared `data/`. `home/` is a run with
  Aim at the sites `tokyo/` and `paris/`, and `sweep/` is a finished sweep.
- thin: `thin/` is `dd-lightning run wide.py`, where learner 1 has a thin link.
- shards: `shards/` has two syncers, with the learners `c/` and `d/` and a cut.
- study: `study/` is a finished study of good and thin links, and `study.json` is its report.
- shared: `shared/` is a syncer with a compressed tape, whose learners both save into `saved/`.
- late: `late/` is a finished simulated run whose merges came back several steps late.
- sealed: `sealed/` is the mirror of a launch whose folder is lost, and `recovery.key` opens it.
- unsent: `unsent.pt` is the last work of a learner whose syncer, in `unsent/`, had gone.
- fsdp: `sharded.ckpt/` is the folder of shards that `sharded.py` saved in the run `fsdp/`.
- steered: `steered/` is a launch whose resume changed the learning rate and the batch size.
- baseline: `baseline/` is a finished data-parallel run.
- syncers: `syncers/` is a launch with two syncers, and `syncers.pt` is its export.
- task-TASK: `task-TASK/` has a built-in task's files, its finished `run/` and that run's exports.
"""

import contextlib
import functools
import json
import lzma
import os
import shutil
import signal
import subprocess
import sys
import tarfile
import tempfile
import time
from pathlib import Path

import aim_runs
import loops
import msgspec
import streams
import tiny_tasks
import torch
from rounding import rounding
from tiny_tasks import write_text

from dd_lightning.cli import main as command_line
from dd_lightning.records.tape import read_tape
from dd_lightning.syncer.history import read_history

HERE = Path(__file__).resolve().parent
CLI = [sys.executable, "-m", "dd_lightning.cli"]
TINY = """experiment=smoke
launcher.step_floor_s=0.1 algorithm.fragments=2 algorithm.sync_every=8 checkpoint.every_s=1
algorithm.min_learners=2 checkpoint.keep=1
task.module.gpt.width=8 task.module.gpt.depth=1 task.module.gpt.heads=1
task.data.source=folder task.data.path=text task.data.num_shards=4 task.data.sequence_length=16
task.data.batch_size=2 task.data.validation_samples=8"""
KIT = f"launch {TINY} hydra.run.dir=kit launcher.keys=true trainer.max_steps=120"
OWN = """syncer --run-dir own --key keys/syncer.key --allow keys/allowed.yaml learners=2
max_steps=120 algorithm.fragments=2 algorithm.sync_every=8 algorithm.min_learners=2
checkpoint_every_s=1 keep_every_tokens=200 --mirror mirror"""
MIXED = """syncer --run-dir mixed learners=3 max_steps=80 algorithm.fragments=2
algorithm.sync_every=8 algorithm.min_learners=3 checkpoint_every_s=1"""
SITES = f"""launch {TINY} hydra.run.dir=home launcher=sites launcher.sites=[tokyo,paris]
launcher.listen=tcp://127.0.0.1:0 logger=[csv,aim] trainer.max_steps=120 checkpoint.history=0"""
SWEEP = f"launch -m {TINY} hydra.sweep.dir=sweep mode=simulate trainer.max_steps=16 seed=1,2"
THIN = """run --folder thin --network home network.links.default.loss=0
network.links.default.up_mbit_s=300 +network.links.home_1-cloud.up_mbit_s=1
+network.links.home_1-cloud.down_mbit_s=1.8 algorithm.fragments=2 algorithm.sync_every=8
algorithm.min_learners=2 checkpoint.every_s=2 checkpoint.keep=1 checkpoint.history=0"""
# Each of the two syncers merges once in 2 s, and saves only what is new.
SHARDS = """syncer --run-dir shards learners=2 max_steps=120 algorithm.fragments=2
algorithm.sync_every=8 algorithm.min_learners=2 checkpoint_every_s=2"""
STUDY = f"""launch -m {TINY} hydra.sweep.dir=study mode=simulate algorithm=auto trainer.max_steps=64
simulate.parameters=1e8 simulate.step_s=0.5 simulate.syncer_cores=64 evaluate.points=2 network=home
network.links.default.loss=0 network.links.default.up_mbit_s=1e4
network.links.default.down_mbit_s=1e4 +network.links.home_1-cloud.up_mbit_s=40,10000
+network.links.home_1-cloud.down_mbit_s=80 study.x_label=uplink seed=1,2"""
SHARED = """syncer --run-dir shared learners=2 max_steps=120 algorithm.fragments=2
algorithm.sync_every=8 algorithm.min_learners=2 checkpoint_every_s=1"""
WITH_SMALL_PARTS = """import sys, dd_lightning.cli
from dd_lightning.records import follower, running_summary, tape
tape.PART_BYTES = tape.RECENT_BYTES = follower.LEAST_SAVED_BYTES = 2000
running_summary.EVERY_S = 1
sys.exit(dd_lightning.cli.main(sys.argv[1:]))"""
LATE = f"""launch {TINY} hydra.run.dir=late mode=simulate algorithm=auto trainer.max_steps=64
simulate.step_s=0.1 network=lan network.links.lan-lan.rtt_ms=400"""
SEALED = f"""launch {TINY} hydra.run.dir=lost algorithm=auto launcher.keys=true
launcher.mirror=sealed trainer.max_steps=120 checkpoint.history=0"""
UNSENT = """syncer --run-dir unsent learners=1 max_steps=120 algorithm.fragments=2
algorithm.sync_every=8 timeouts.round=30 timeouts.flush=30"""
FSDP = "syncer --run-dir fsdp learners=1 max_steps=40 algorithm.fragments=2 algorithm.sync_every=8"
STEERED = f"""launch {TINY} hydra.run.dir=steered algorithm=auto trainer.max_steps=24
checkpoint.history=0"""
STEERING = """launch hydra.run.dir=steered launcher.resume=last trainer.max_steps=48
task.module.optimizer.lr=1e-3 task.data.batch_size=4"""
BASELINE = f"""launch {TINY} hydra.run.dir=baseline mode=simulate algorithm=data_parallel
trainer.max_steps=32 network=us_eu task.module.gpt.dropout=0.1"""
SYNCERS = f"""launch {TINY} hydra.run.dir=syncers algorithm=auto syncers=2 trainer.max_steps=120
checkpoint.history=0"""
TASK = """launch hydra.run.dir=run learners=2 trainer.max_steps=24 launcher.step_floor_s=0.1
algorithm.fragments=2 algorithm.sync_every=8 checkpoint.keep=1 checkpoint.history=0"""
WAIT_S = 300


def call(*arguments):
    """In this process: a run would be over before another one had started."""
    assert command_line(list(arguments)) == 0


def wait_for_merges(run, count):
    deadline, tape = time.monotonic() + WAIT_S, Path(run, "tape.jsonl")
    while not tape.exists() or tape.read_text().replace(" ", "").count('"event":"merge"') < count:
        assert time.monotonic() < deadline
        time.sleep(0.05)


def record_kit():
    launcher = subprocess.Popen([*CLI, *KIT.split()])
    try:
        wait_for_merges("kit", 6)
        call("checkpoint", "kit")
    finally:
        launcher.send_signal(signal.SIGINT)
        launcher.wait(WAIT_S)


def record_own():
    call("keys", "new", "--learners", "a,b", "--operator", "me")
    syncer = subprocess.Popen([*CLI, *OWN.split()], stdout=subprocess.PIPE)
    address, processes = json.loads(syncer.stdout.readline())["listening"], [syncer]
    try:
        for name in "ab":
            given = {"DD_SYNCER": address, "DD_LEARNER": name, "DD_KEY": f"keys/learner-{name}.key"}
            command = [sys.executable, "train.py", name, "0.1"]
            processes.append(subprocess.Popen(command, env=os.environ | given))
        wait_for_merges("own", 8)
        call("checkpoint", address, "--key", "keys/operator-me.key")
        time.sleep(3)  # for a checkpoint and its copy after the cut
    finally:
        for process in processes:
            process.kill()
            process.wait()


def record_mixed():
    syncer = subprocess.Popen([*CLI, *MIXED.split()], stdout=subprocess.PIPE)
    address, processes = json.loads(syncer.stdout.readline())["listening"], [syncer]
    try:
        for name in loops.LOOPS:
            given = os.environ | {"DD_SYNCER": address, "DD_LEARNER": name}
            processes.append(subprocess.Popen([sys.executable, HERE / "loops.py", name], env=given))
        deadline = time.monotonic() + WAIT_S
        while not all(Path(name, "saved").exists() for name in loops.LOOPS):
            assert time.monotonic() < deadline and all(one.poll() is None for one in processes)
            time.sleep(0.05)
        syncer.terminate()
        syncer.wait(WAIT_S)
    finally:
        for process in processes:
            process.kill()
            process.wait()


def record_sites():
    processes = [subprocess.Popen([*CLI, *SITES.split()])]
    try:
        for name in ("tokyo", "paris"):
            deadline, file = time.monotonic() + WAIT_S, Path(f"home/sites/{name}.site")
            while not file.exists():
                assert time.monotonic() < deadline and processes[0].poll() is None
                time.sleep(0.05)
            shutil.copytree("text", f"{name}/text")
            shutil.copy(file, name)
            processes.append(subprocess.Popen([*CLI, "join", file.name], cwd=name))
        wait_for_merges("home", 8)
    finally:
        processes[0].send_signal(signal.SIGINT)  # Ctrl-C at home ends the run everywhere
        for process in processes:
            process.wait(WAIT_S)
    Path("aim.json").write_text(json.dumps(aim_runs.read("home")))


def record_rollback():
    """Roll a copy of `own` back, and note the checkpoints that the release lists for both."""
    shutil.copytree("own", "rolled")
    call("rollback", "rolled", "--to-step", "30")
    folders = ("own/syncer", "rolled/syncer", "rolled/syncer/undone")
    histories = {folder: read_history(Path(folder)) for folder in folders}
    Path("histories.json").write_bytes(msgspec.json.encode(histories))


def record_thin():
    shutil.copy(HERE / "wide.py", ".")
    launcher = subprocess.Popen([*CLI, *THIN.split(), "wide.py"])
    try:
        wait_for_merges("thin", 60)
    finally:
        launcher.send_signal(signal.SIGINT)
        launcher.wait(WAIT_S)


def record_shards():
    processes = [
        subprocess.Popen([*CLI, *SHARDS.split(), "--shard", shard], stdout=subprocess.PIPE)
        for shard in ("0/2", "1/2")
    ]
    try:
        both = ",".join(json.loads(one.stdout.readline())["listening"] for one in processes)
        for name in "cd":
            given = os.environ | {"DD_SYNCER": both, "DD_LEARNER": name}
            processes.append(subprocess.Popen([sys.executable, "train.py", name, "0.2"], env=given))
        wait_for_merges("shards/shard-0-of-2", 8)
        call("checkpoint", both)
        time.sleep(3)  # for checkpoints after the cut
    finally:
        for process in processes:
            process.kill()
            process.wait()
    call("export", "shards", "--cut", "c1", "--format", "state_dict", "--out", "shards.pt")


def record_study():
    write_text()
    subprocess.run([*CLI, *STUDY.split()], check=True, timeout=WAIT_S)
    with open("study.json", "w") as report, contextlib.redirect_stdout(report):
        call("report", "study", "--json")
    shutil.rmtree("data")  # the part `kit` has the same


def record_shared():
    command = [sys.executable, "-c", WITH_SMALL_PARTS, *SHARED.split()]
    syncer = subprocess.Popen(command, stdout=subprocess.PIPE)
    address, processes = json.loads(syncer.stdout.readline())["listening"], [syncer]
    try:
        for name in "ef":
            given = os.environ | {"DD_SYNCER": address, "DD_LEARNER": name}
            command = [sys.executable, "train.py", "saved", "0.3"]
            processes.append(subprocess.Popen(command, env=given))
        deadline, wanted = time.monotonic() + WAIT_S, ("saved/**/last.ckpt", "shared/*.parts/*.gz")
        while not all(len(list(Path().glob(pattern))) >= 2 for pattern in wanted):
            assert time.monotonic() < deadline and all(one.poll() is None for one in processes)
            time.sleep(0.05)
        time.sleep(3)  # for a checkpoint after the compression
    finally:
        for process in processes:
            process.kill()
            process.wait()
    Path("shared.json").write_text(json.dumps(list(read_tape(Path("shared/tape.jsonl")))))


def record_launches(*commands):
    write_text()
    for command in commands:
        subprocess.run([*CLI, *command.split()], check=True, timeout=WAIT_S)
    shutil.rmtree("data")  # the part `kit` has the same


def record_sealed():
    write_text()
    launcher = subprocess.Popen([*CLI, *SEALED.split()])
    try:
        wait_for_merges("lost", 8)
    finally:
        launcher.send_signal(signal.SIGINT)
        launcher.wait(WAIT_S)
    shutil.copy("lost/keys/recovery.key", ".")
    shutil.rmtree("lost")
    shutil.rmtree("data")  # the part `kit` has the same


def record_syncers():
    write_text()
    launcher = subprocess.Popen([*CLI, *SYNCERS.split()])
    try:
        wait_for_merges("syncers", 8)
    finally:
        launcher.send_signal(signal.SIGINT)
        launcher.wait(WAIT_S)
    call("export", "syncers", "--format", "state_dict", "--out", "syncers.pt")
    shutil.rmtree("data")  # the part `kit` has the same


def record_task(task):
    Path(f"task-{task}").mkdir()
    with contextlib.chdir(f"task-{task}"):
        command = [*CLI, *TASK.split(), *tiny_tasks.prepare(task)]
        subprocess.run(command, check=True, timeout=WAIT_S)
        call("export", "run", "--out", "exported.ckpt")
        if task in tiny_tasks.LIBRARY_FORMATS:
            call("export", "run", "--format", tiny_tasks.LIBRARY_FORMATS[task], "--out", "exported")
        shutil.rmtree("data", ignore_errors=True)  # a resume prepares it again


@contextlib.contextmanager
def syncer_and_learner(command, *script, **variables):
    processes = [subprocess.Popen([*CLI, *command.split()], stdout=subprocess.PIPE)]
    try:
        variables["DD_SYNCER"] = json.loads(processes[0].stdout.readline())["listening"]
        processes.append(subprocess.Popen([sys.executable, *script], env=os.environ | variables))
        yield processes
    finally:
        for process in processes:
            process.kill()
            process.wait()


def record_unsent():
    given = {"DD_LEARNER": "g", "DD_UNSENT": "unsent.pt"}
    with syncer_and_learner(UNSENT, "train.py", "g", "0.1", **given) as (syncer, learner):
        wait_for_merges("unsent", 6)
        syncer.terminate()
        syncer.wait(WAIT_S)
        deadline = time.monotonic() + WAIT_S
        while not Path("unsent.pt").exists():
            assert time.monotonic() < deadline and learner.poll() is None
            time.sleep(0.05)
    shutil.rmtree("g")


def record_fsdp():
    with syncer_and_learner(FSDP, HERE / "sharded.py", DD_LEARNER="h") as (syncer, learner):
        assert learner.wait(WAIT_S) == 0
        syncer.terminate()
        syncer.wait(WAIT_S)


def first_batch():
    """What the release reads first from its prepared data."""
    import yaml
    from hydra.utils import instantiate

    data = instantiate(yaml.safe_load(Path("kit/config.yaml").read_text())["task"]["data"])
    data.prepare_data()
    data.setup("fit")
    return next(iter(data.val_dataloader()))


def is_spare_checkpoint(path):
    """Whether it belongs to a finished job, or is not a learner's newest. Such files are large."""
    if path.parent.name == "checkpoints" and path.parts[0] != "baseline":
        return path.resolve() != path.with_name("last.ckpt").resolve()
    return path.parts[0] in ("sweep", "study", "late") and path.suffix == ".ckpt"


def keep(member):
    """Leaves out what is made anew, and who made the archive."""
    member.uid = member.gid = 0
    member.uname = member.gname = ""
    left_out = (".log", ".html", "figures", "__pycache__", "train.py", "hydra.yaml", ".csv")
    left_out += ("study.png", "pareto.png", ".svg", "/LOG", "multirun.yaml", ".aim/meta/index")
    if member.name == "study/study_runs.csv":
        return member
    if member.name.endswith(left_out) or is_spare_checkpoint(Path(member.name)):
        return None
    return member


def record_scripts():
    streams.record()
    record_mixed()
    record_own()
    record_rollback()


def record_experiments():
    write_text()
    record_kit()
    record_sites()
    subprocess.run([*CLI, *SWEEP.split()], check=True, timeout=WAIT_S)
    newest = max(Path("kit/syncer").glob("step-*.ckpt"), key=os.path.getmtime)
    call("export", str(newest), "--out", "exported.ckpt")
    torch.save(first_batch(), "validation_batch.pt")


PARTS = {
    "scripts": record_scripts,
    "kit": record_experiments,
    "thin": record_thin,
    "shards": record_shards,
    "study": record_study,
    "shared": record_shared,
    "late": lambda: record_launches(LATE),
    "sealed": record_sealed,
    "unsent": record_unsent,
    "fsdp": record_fsdp,
    "steered": lambda: record_launches(STEERED, STEERING),
    "baseline": lambda: record_launches(BASELINE),
    "syncers": record_syncers,
    **{f"task-{task}": functools.partial(record_task, task) for task in tiny_tasks.TASKS},
}


def main(name, *parts):
    os.environ["OMP_NUM_THREADS"] = "1"
    commands = {"kit": KIT, "own": OWN, "mixed": MIXED, "sites": SITES, "sweep": SWEEP}
    commands |= {"thin": THIN, "shards": SHARDS, "study": STUDY, "shared": SHARED, "late": LATE}
    commands |= {"sealed": SEALED, "unsent": UNSENT, "fsdp": FSDP}
    commands |= {"steered": STEERED, "baseline": BASELINE, "syncers": SYNCERS, "task": TASK}
    recorded = {"commands": {key: text.split() for key, text in commands.items()}}
    recorded["rounding"] = rounding()
    (HERE / "releases" / f"{name}.json").write_text(json.dumps(recorded, indent=1) + "\n")
    for part in parts or PARTS:
        with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
            shutil.copy(HERE / "train.py", ".")
            PARTS[part]()
            file = HERE / "releases" / f"{name}.{part}.tar.xz"
            with tarfile.open(file, "w:xz", preset=9 | lzma.PRESET_EXTREME) as archive:
                for entry in sorted(os.listdir()):
                    archive.add(entry, filter=keep)


if __name__ == "__main__":
    main(*sys.argv[1:])
