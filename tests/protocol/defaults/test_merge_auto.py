"""The default merge follows the learners' optimizer in a whole run, and a replay repeats it."""

from __future__ import annotations

import pytest

from dd_lightning.cli import main
from dd_lightning.protocol.defaults.merge_choice import Choice
from dd_lightning.records import read_tape

pytestmark = [pytest.mark.integration, pytest.mark.virtual, pytest.mark.slow]


@pytest.mark.parametrize(("optimizer", "strips"), [("adamw", 1), ("muon", 0)])
def test_the_rule_is_on_the_tape_and_is_replayed(simulate, optimizer, strips):
    folder, _ = simulate("algorithm.merge=auto", f"task.module.optimizer.kind={optimizer}")
    tape = list(read_tape(folder / "tape.jsonl"))
    assert {Choice.parse(row["rule"]).strips for row in tape if row["event"] == "merge"} == {strips}
    assert not [row for row in tape if row["event"] == "warning"]
    assert main(["replay", str(folder)]) == 0
