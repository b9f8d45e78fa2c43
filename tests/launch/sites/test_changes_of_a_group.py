"""A sharded learner, which loads its optimizer in another way, takes a resume's changes too."""

import json
from pathlib import Path

import pytest

from tests.launch.sites.test_steering_page import write_corpus
from tests.sites import commands
from tests.startup.quick_imports import python_path

pytestmark = [
    pytest.mark.integration,
    pytest.mark.patient,
    pytest.mark.slow,
    pytest.mark.timeout(1200),
]
FIRST = (
    "learners=1 learner=fsdp2 learner.devices=2 trainer.max_steps=13 task.module.gpt.width=32 "
    "task.module._target_=logged_text.LoggedText task.module.optimizer.schedule=constant "
    "task.data.source=folder task.data.path=text task.data.max_bytes=500000"
)
THEN = (
    "launcher.resume=last trainer.max_steps=30 task.data.batch_size=3 "
    "trainer.gradient_clip_val=0.3 trainer.accumulate_grad_batches=2 "
    "task.module.optimizer={lr:1e-3,warmup_steps:0,weight_decay:0}"
)


def test_they_hold_from_the_first_step_and_no_sample_comes_again(tmp_path):
    write_corpus(tmp_path / "text", " ")
    env = {"PYTHONPATH": python_path(Path(__file__).parent), "DD_DATA": str(tmp_path / "data")}
    with commands() as start:
        for words in (FIRST, THEN):
            launch = ("dd-lightning", "launch", "hydra.run.dir=run", *words.split())
            start(tmp_path, *launch, **env).ends_with(0)
    rows = [*map(json.loads, (tmp_path / "steps.jsonl").read_text().splitlines())]
    later = [(one["lr"], one["decay"], one["clip"], len(one["samples"])) for one in rows[2 * 13 :]]
    assert set(later) == {(1e-3, 0, 0.3, 3)}
    assert len(later) / 2 == pytest.approx(2 * 17, abs=1)  # Lightning accumulates by batch index
    samples = [one for row in rows for one in row["samples"]]
    assert len(set(samples)) == len(samples)
