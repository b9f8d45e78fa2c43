"""Runs the scripts in frozen/ as two learners with default settings, and checks what they yield.

    python tests/compatibility/run_frozen.py [NAME[+REWRITE] ...]

It uses the dd_lightning of that Python, so it also judges an earlier release. It prints a line of
JSON for each script. All processes are forks of this one, which imports the libraries once.

A script has `main()`, and `check(first, second, log)` of both results and the syncer's log. It may
have `before()`, which runs alone. `IS_LAUNCHED` asks for `dd-lightning run`, and `HAS_RUN_FOLDER`
only for that command's variable DD_RUN.

A rewrite spells a script in another way, which must pass the same check.
"""

import contextlib
import gc
import json
import multiprocessing
import os
import pkgutil
import re
import runpy
import shutil
import signal
import sys
import tempfile
import time
import traceback
from pathlib import Path

FROZEN = Path(__file__).absolute().with_name("frozen")
NAMES = sorted(one.stem for one in FROZEN.glob("*.py") if one.stem != "toy")
PRELOADED = ["lightning.pytorch", "webdataset", "torch._dynamo", "s3fs", "transformers:Trainer"]
PRELOADED += ["dd_lightning.learner.strategy", "dd_lightning.syncer.command", "dd_lightning.lab"]
WAIT_S, CRASHED = 300, 75
MAIN = "def main():\n"
REWRITES = {  # the text to replace, and its replacement
    "print": {MAIN: f"{MAIN}    print(toy.dd_lightning.data_slot().index)\n"},
    "print_in_hook": {"prepare_data(self):\n": "prepare_data(self):\n        print(toy.me())\n"},
    "later": {MAIN: f"{MAIN}    toy.time.sleep(2 * toy.me())\n"},
    "renamed": {"self.index": "self.site", "self.count": "self.sites"},
    "helper": {
        "self.current_epoch + 1 == 1": "is_due(self)",
        MAIN: f"def is_due(self):\n    epoch = self.current_epoch\n    return epoch == 0\n{MAIN}",
    },
    "library_splitter": {"=by_worker": "=wds.split_by_worker"},
    "wrapped_splitter": {"=by_worker": "=lambda shards: wds.split_by_worker(shards)"},
}
# A rewrite of these must also yield the very same samples.
SEEDED = {"own_batch_sampler", "parts_by_id", "seeded_sampler", "webdataset_own_splitter"}
_results = {}


def source_of(script, rewrite):
    source = (FROZEN / f"{script}.py").read_text()
    changes = REWRITES[rewrite] if rewrite else {}
    for old, new in changes.items():
        assert old in source, f"{script} has no {old!r}"
        source = source.replace(old, new)
    return source


def fork(name, work, *arguments):
    def run():
        log = os.open(f"{name}.log", os.O_WRONLY | os.O_APPEND)
        os.dup2(log, 1)
        os.dup2(log, 2)
        os.setpgrp()
        sys.path.insert(0, os.getcwd())
        sys.exit(work(*arguments))

    Path(f"{name}.log").touch()
    process = multiprocessing.get_context("fork").Process(target=run, name=name)
    process.start()
    return process


def log_of(name):
    return Path(f"{name}.log").read_text()


def wait_for(condition):
    deadline = time.monotonic() + WAIT_S
    while not (found := condition()):
        assert time.monotonic() < deadline, "the wait has run out"
        time.sleep(0.02)
    return found


def has_ended(process):
    assert not process.exitcode, f"{process.name}: {log_of(process.name)[-2000:]}"
    return process.exitcode == 0


def finish(process):
    wait_for(lambda: has_ended(process))


def command(line):
    return pkgutil.resolve_name("dd_lightning.cli:main")(line.split())


def learner(name, address, has_run_folder):
    os.environ.update(DD_SYNCER=address, DD_LEARNER=name)
    if has_run_folder:
        os.environ["DD_RUN"] = os.path.abspath("run/config.yaml")
        sys.modules["dd_lightning.lab"].RUN_CONFIG = "NOT_SET"  # the launcher's callbacks need more
    sys.modules["torch"].seed()
    runpy.run_path("train.py", run_name="__main__")


def train(has_run_folder):
    syncer = fork("run", command, "syncer --listen tcp://127.0.0.1:0 --run-dir run learners=2")
    address = wait_for(lambda: has_ended(syncer) or re.search(r"tcp://[\d.]+:\d+", log_of("run")))

    def start(name):
        return fork(name, learner, name, address[0], has_run_folder)

    def are_done():
        learners[:] = [start(one.name) if one.exitcode == CRASHED else one for one in learners]
        return all([one.exitcode not in (None, CRASHED) and has_ended(one) for one in learners])

    learners = [start(name) for name in "01"]
    wait_for(are_done)
    finish(syncer)


def call(function, *arguments):
    return runpy.run_path("train.py")[function](*arguments)


def judge(name):
    """Return "" if the script yields what it must, and else the reason."""
    script, _, rewrite = name.partition("+")
    source = source_of(script, rewrite)
    with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
        Path("train.py").write_text(source)
        shutil.copy(FROZEN / "toy.py", folder)
        try:
            if "def before(" in source:
                finish(fork("before", call, "before"))
            if "IS_LAUNCHED" in source:
                finish(fork("run", command, "run --learners 2 --folder run train.py"))
            else:
                train("HAS_RUN_FOLDER" in source)
            results = [json.loads(Path(f"result-{one}.json").read_text()) for one in "01"]
            finish(fork("check", call, "check", *results, log_of("run")))
            if script in SEEDED:
                assert results == _results.setdefault(script, results), "its samples differ"
        except (AssertionError, OSError) as error:
            return "".join(traceback.format_exception_only(error))
        finally:
            for child in multiprocessing.active_children():
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(child.pid, signal.SIGKILL)
                child.join(WAIT_S)
    return ""


if __name__ == "__main__":
    os.environ.update(OMP_NUM_THREADS="1", HF_HUB_OFFLINE="1", HF_HUB_DISABLE_TELEMETRY="1")
    for module in PRELOADED:
        pkgutil.resolve_name(module)
    gc.freeze()
    faults = []
    for name in sys.argv[1:] or NAMES:
        faults.append(judge(name))
        print(json.dumps({"script": name, "fault": faults[-1]}), flush=True)
    sys.exit(any(faults))
