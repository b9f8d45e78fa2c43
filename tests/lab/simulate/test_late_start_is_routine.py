"""A built-in task whose second learner starts some seconds late gives no warning."""

import pytest

from dd_lightning.records import read_tape
from dd_lightning.records.tape import TAPE
from tests.simulated_runs import QUICK, TINY, simulate

pytestmark = [pytest.mark.integration, pytest.mark.virtual]
LATE = ("learners=2", "trainer.max_steps=36", "simulate.step_s=0.5", "simulate.joins={1:6}")
SIZES = {"text": TINY, "text_moe": TINY, "vision": (*QUICK, "task.module.vit.depth=1")}
SLOW = [pytest.param(task, marks=pytest.mark.slow) for task in ("text_moe", "vision")]


@pytest.mark.parametrize("task", ["text", *SLOW])
def test_a_late_learner_of_a_task_gives_no_warning(task, tmp_path):
    words = (f"task={task}", "checkpoint.every_s=30", *LATE)
    simulate(tmp_path / "data", tmp_path / "run", *words, base=SIZES[task])
    rows = list(read_tape(tmp_path / "run" / TAPE))
    joins = [row for row in rows if row["event"] == "join"]
    assert joins[1]["start_step"] > 6
    assert any("1" in row["contributors"] for row in rows if row["event"] == "merge")
    assert [row["text"] for row in rows if row["event"] == "warning"] == []
