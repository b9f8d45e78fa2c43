"""What a module logs in training becomes a curve of its learner."""

import pytest

from dd_lightning.protocol.messages import MOST_LOGGED
from dd_lightning.records import read_tape
from dd_lightning.records.points import Points
from dd_lightning.tasks.text import GPTModule
from tests.simulated_runs import simulate

pytestmark = [pytest.mark.integration, pytest.mark.virtual]


class Talkative(GPTModule):
    def training_step(self, batch, index):
        self.log("own_step", float(self.global_step))
        self.log("both", 3.0, on_epoch=True, batch_size=1)
        self.log("private", 1.0, logger=False)
        self.log("broken", float("nan"))
        self.log_dict({f"layer/{number}": 0.0 for number in range(MOST_LOGGED)})
        return super().training_step(batch, index)


def test_each_learner_has_curves_of_its_logged_values_and_its_rate(tmp_path):
    own = f"task.module._target_={__name__}.Talkative", "simulate.step_s=1", "trainer.max_steps=14"
    simulate(tmp_path / "data", tmp_path / "run", *own)
    points = Points()
    found = [one for row in read_tape(tmp_path / "run/tape.jsonl") for one in points.of(row)]
    for learner in "01":
        its = [one for one in found if one.context.get("learner") == learner]
        steps = [one for one in its if one.name == "own_step"]
        assert len(steps) > 3 and all(0 <= one.step - one.value <= 4 for one in steps)
        assert len({one.value for one in its if one.name == "learning_rate"}) > 1
        names = {one.name for one in its if one.context.get("subset") == "train"}
        assert "both_step" in names and not {"private", "broken"} & names
        assert len(names) == MOST_LOGGED - 1
