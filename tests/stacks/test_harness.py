"""The sweep of docs/phases.md. lm-evaluation-harness judges its scores, on the exported model."""

import json
import random

import pytest

from dd_lightning.cli import main
from dd_lightning.lab.api import load_results
from tests.pages import DOCS, arguments_of, fenced
from tests.support.streamed_data import put, write_texts

lm_eval = pytest.importorskip("lm_eval")
pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.filterwarnings("default")]
SMALL = (
    "trainer.max_steps=30 phases.anneal.at_step=20 learners=2 task.data.sequence_length=16 "
    "task.data.validation_samples=16 evaluate.points=3 simulate.step_s=0.5"
)


def test_two_mixtures_beside_ddp_have_curves_and_the_harnesss_scores(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("datasets.config.HF_DATASETS_CACHE", tmp_path / "cache")
    draw = random.Random(0)
    for name, letters in (("web", "abc "), ("books", "xyz ")):
        for folder in (name, f"{name}_val"):
            texts = ("".join(draw.choices(letters, k=200)) for _ in range(100))
            write_texts(tmp_path / folder / "a.jsonl", texts)
    choices = [["".join(draw.choices("abcxyz", k=6)) for _ in range(3)] for _ in range(40)]
    rows = [{"question": "abc", "choices": own, "answer": 0} for own in choices]
    put(tmp_path / "my_tasks/questions.jsonl", "\n".join(map(json.dumps, rows)))
    put(tmp_path / "my_tasks/my_questions.yaml", fenced(DOCS / "pretraining.md", "yaml")[0])
    put(tmp_path / "spot.csv", "time,component,seconds_down\n3,1,4\n")

    _, sweep, report = arguments_of(DOCS / "phases.md", "dd-lightning")
    own = {word.partition("=")[0] for word in SMALL.split()}
    main([*(word for word in sweep if word.partition("=")[0] not in own), *SMALL.split()])
    assert main(report) == 0
    page = (tmp_path / "runs/mixtures/study.md").read_text()
    assert "{web:1,books:3}" in page and "my questions acc" in page
    runs, curves = load_results("runs/mixtures")
    assert len(runs) == 4 and set(runs.faults) == {1}
    assert {"validation_loss_web", "validation_loss_books"} <= set(curves.name)

    assert main(["export", "runs/mixtures/0", "--format", "hf", "--out", "lm"]) == 0
    tasks = ["my_tasks/my_questions.yaml"]
    manager = lm_eval.tasks.TaskManager(include_defaults=False)
    judged = lm_eval.simple_evaluate(
        "hf", "pretrained=lm", tasks, device="cpu", task_manager=manager
    )
    score = judged["results"]["my_questions"]["acc,none"]
    assert runs.set_index("run")["metrics.my_questions_acc"]["0"] == score
