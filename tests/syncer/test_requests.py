"""What a syncer asks for follows its run: the merge rule, the step, the codec and the length."""

import json

import pytest

from dd_lightning.cli import main

pytestmark = pytest.mark.unit
LARGE = "--parameters 8e9 --step-s 4 --steps 40000 learners=4"
CHECKPOINT_BYTES = 8 * 8e9
SNAPSHOTS_BYTES = 4 * 4 * 8e9  # of four learners in a recovery


@pytest.fixture
def estimate(capsys):
    def figures(words=""):
        assert main(["estimate", "--json", *LARGE.split(), *words.split()]) == 0
        return json.loads(capsys.readouterr().out)

    return figures


@pytest.mark.parametrize("words", ["algorithm.merge=average", "task.module.optimizer.kind=muon"])
def test_without_whitening_the_cores_follow_what_the_merges_keep_busy(words, estimate):
    found = estimate(words)
    assert found["merge"] == "not whitened" and found["syncer_job_cores"] == 4
    assert found["syncer_cpu_share"] <= found["merge_threads"] / 2
    for more in ("--step-s 2", "learners=16"):
        assert estimate(f"{words} {more}")["syncer_job_cores"] > 4


def test_the_memory_covers_the_steady_use_under_each_codec(estimate):
    asked = {}
    for codec in ("none", "int4", "auto", "bf16"):
        found = estimate(f"algorithm.merge=average algorithm.codec={codec}")
        asked[codec] = found["syncer_job_memory"]
        assert found["syncer_memory"] < asked[codec]
    assert list(asked.values()) == sorted(asked.values())
    assert round(asked["auto"] / 8e9) == 18


def test_the_disk_holds_what_a_run_of_that_length_keeps(estimate):
    def files(steps):
        return (
            estimate(f"--steps {steps}")["syncer_job_disk"] - SNAPSHOTS_BYTES
        ) / CHECKPOINT_BYTES

    assert files(100) == 2  # the first weights and the last
    assert files(100) < files(40_000) < files(-1)
    assert files(-1) == 3 + 12 + 2  # the newest, the history, the first and the next
    shared = estimate("--steps 100 syncers=2")["syncer_job_disk"] - SNAPSHOTS_BYTES
    assert shared / CHECKPOINT_BYTES == 2  # the first syncer's folder holds the whole model


def test_the_thread_that_encrypts_limits_a_large_run_and_the_advice_lifts_that(estimate):
    words = "algorithm.merge=average learners=32 merge_threads=64 --memory-gb 9999"
    found = estimate(words)
    assert found["binding"] == "syncer's encryption" and found["steady_h"] > 2 * 24
    assert 8e-9 * found["bytes_per_hour"] / 3600 == pytest.approx(10, rel=0.1)  # Gbit/s
    (advice,) = (text for text in found["advice"] if "encrypts" in text)
    syncers = advice.partition("take ")[2].partition(",")[0]
    assert estimate(f"{words} {syncers}")["steady_h"] == pytest.approx(24)


def test_weights_in_16_bits_take_two_more_bytes_on_the_host(estimate):
    plain, half = estimate(), estimate("trainer.precision=bf16-true")
    for name in ("learner_memory", "learner_job_memory"):
        assert half[name] - plain[name] == pytest.approx(2 * 8e9)
