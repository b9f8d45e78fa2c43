"""A branch has its parent's records up to its checkpoint, and counts as a run of its own length."""

import pytest

from dd_lightning.cli import main
from dd_lightning.lab.api import load_results
from tests.experiment.training.test_task_habits import without_figures  # noqa: F401
from tests.support.constant_task import simulate

pytestmark = [pytest.mark.integration, pytest.mark.virtual]
SAMPLES_A_STEP = 2 * 4  # of two learners


def test_three_branches_of_a_simulated_run_have_their_own_steps_and_tokens(tmp_path, capsys):
    words = "task.data.path=1 trainer.max_steps=120 checkpoint.keep_at_steps=[30,60,90]"
    trunk = simulate(tmp_path, *words.split(), "evaluate.points=8", name="trunk")
    for start in (30, 60, 90):
        name = f"from_{start}"
        branch = ["rollback", str(trunk), "--to-step", str(start), "--into", str(tmp_path / name)]
        assert main(branch) == 0
        assert f"going back to step {start} " in capsys.readouterr().out
        simulate(
            tmp_path,
            "launcher.resume=last",
            f"trainer.max_steps={start + 20}",
            "evaluate.points=8",
            name=name,
        )

    runs, curves = load_results(tmp_path)
    losses = curves[curves.name == "validation_loss"]
    of_trunk = losses[losses.run == "trunk"]
    for start in (30, 60, 90):
        own = losses[losses.run == f"from_{start}"]
        tokens = runs[runs.run == f"from_{start}"].tokens.item()
        assert own.step.max() == start + 20
        assert tokens == pytest.approx((start + 20) * SAMPLES_A_STEP, abs=2 * SAMPLES_A_STEP)
        assert own.tokens_merged.max() <= tokens
        assert [*own[own.step < start].value] == [*of_trunk[of_trunk.step < start].value]
        assert own.value.is_monotonic_decreasing
