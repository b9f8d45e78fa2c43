"""`dd-lightning doctor --train` passes on sound machines, and fails where the product is broken."""

import contextlib
import io
import json
import os
import signal
import subprocess
import sys
import tempfile
import time

import pytest
import torch.distributed as dist

from dd_lightning.cli import main
from dd_lightning.commands.doctor import TRAINED_CASES
from dd_lightning.commands.proof.training import Worker
from dd_lightning.learner import transfers
from dd_lightning.learner.values import ModelValues
from tests.gpu.devices import IS_REAL

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.timeout(1800)]


def test_the_printed_command_passes_on_a_cpu_and_leaves_nothing(tmp_path):
    command = [sys.executable, "-m", "dd_lightning.cli", "doctor", "--train"]
    environment = os.environ | {"CUDA_VISIBLE_DEVICES": "-1", "DD_KEY": "of-another-run.key"}
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    rows = [line.split()[1] for line in done.stdout.splitlines() if "| passed" in line]
    assert rows == [case for case in TRAINED_CASES if case != "fp16"]
    assert list(tmp_path.iterdir()) == []


def prove(count, case, breakage=None):
    os.environ["CUDA_VISIBLE_DEVICES"] = ",".join(map(str, range(count)))
    tempfile.tempdir = os.getcwd()
    if breakage:
        breakage()
    with contextlib.redirect_stdout(io.StringIO()) as output:
        code = main(["doctor", "--json", "--train", case])
    found = json.loads(output.getvalue())
    assert len(found["gpus"]) == count, found
    return code, *found["cases"]


@pytest.mark.parametrize(
    ("count", "case", "ranks"),
    [
        (1, "bf16", 1),
        (1, "kill", 1),
        (1, "fp16", 1),
        (1, "muon", 1),
        (1, "resume", 1),
        (1, "fsdp2", 1),
        (2, "ddp", 2),
        (4, "fsdp2", 2),
    ],
)
def test_it_passes_on_gpus(count, case, ranks, gpus):
    gpus.need(count)
    code, found = gpus.run(prove, count, case)
    assert (code, found["result"], found["ranks"]) == (0, "passed", ranks), found
    assert found["learners"]["peak_mib"] > 0 and found["plain"]["steps_per_s"] > 0


def test_ddp_is_skipped_on_one_gpu(gpus):
    code, found = gpus.run(prove, 1, "ddp")
    assert (code, found["result"]) == (0, "skipped")


def delay_the_second_learner():
    fit = Worker._fit_as_learner

    def fit_later(worker, *arguments):
        time.sleep(4 * worker.learner)
        fit(worker, *arguments)

    Worker._fit_as_learner = fit_later


def test_it_passes_if_one_learner_is_slow_to_start(gpus):
    code, found = gpus.run(prove, 1, "float32", delay_the_second_learner)
    assert (code, found["result"]) == (0, "passed"), found


def apply_no_merge():
    ModelValues._copy_in = lambda *_: None


def read_copies_too_early():
    transfers.Accelerator.use = lambda *_: None


def skip_the_second_rank():
    copy_in = ModelValues._copy_in
    ModelValues._copy_in = lambda *arguments: None if dist.get_rank() else copy_in(*arguments)


def run_out_of_memory():
    fit = Worker._fit_as_learner

    def fit_or_die(worker, *arguments):
        if worker.learner:
            os.kill(os.getpid(), signal.SIGKILL)
        fit(worker, *arguments)

    Worker._fit_as_learner = fit_or_die


def break_the_plain_trainer():
    Worker._inner = lambda _: "no such strategy"


@pytest.mark.parametrize(
    ("count", "case", "breakage", "said"),
    [
        (1, "float32", run_out_of_memory, "learner-1-rank-0 was killed"),
        (1, "float32", break_the_plain_trainer, "the fault is this machine's"),
        (1, "float32", apply_no_merge, "merge"),
        (2, "ddp", skip_the_second_rank, "rank"),
        pytest.param(
            *(1, "float32", read_copies_too_early, "learner"),
            marks=pytest.mark.skipif(IS_REAL, reason="a real device may be fast enough"),
        ),
    ],
)
def test_it_fails_when_the_product_is_broken(count, case, breakage, said, gpus):
    gpus.need(count)
    code, found = gpus.run(prove, count, case, breakage)
    assert (code, found["result"]) == (1, "failed")
    assert said in found["reason"]
