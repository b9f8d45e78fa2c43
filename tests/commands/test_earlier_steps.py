"""The commands that take a finished run to an earlier step say which weights they have."""

import json
import shutil

import pytest

from dd_lightning.cli import main
from dd_lightning.launch.resuming.resume import read_run
from tests.simulated_runs import simulate

pytestmark = [pytest.mark.integration, pytest.mark.virtual]


@pytest.fixture(scope="module")
def finished(tmp_path_factory):
    """Return a run that has saved only its first and its last weights."""
    folder = tmp_path_factory.mktemp("finished")
    simulate(folder / "data", folder / "run", "trainer.max_steps=16", "checkpoint.every_s=1e6")
    return folder / "run"


@pytest.fixture
def export(finished, tmp_path, capsys):
    def run(name, *flags):
        capsys.readouterr()
        assert main(["export", str(finished), "--json", f"--out={tmp_path / name}", *flags]) == 0
        return json.loads(capsys.readouterr().out)

    return run


@pytest.mark.parametrize("is_branch", [False, True])
def test_a_report_after_a_rollback_does_not_end_the_run_again(finished, tmp_path, is_branch):
    old = shutil.copytree(finished, tmp_path / "old")
    run = tmp_path / "branch" if is_branch else old
    assert main(["rollback", str(old), "--to-step=8", *[f"--into={run}"] * is_branch]) == 0
    assert main(["report", str(run)]) == 0
    summary = json.loads((run / "summary.json").read_text())
    assert (summary["status"], summary["parameters_sha256"]) == ("interrupted", None)
    assert read_run(run, "last")["trainer"]["max_steps"] == 16


def test_an_export_warns_if_it_is_not_of_the_step_that_was_asked_for(export):
    for asked, step in ((8, 0), (99, 16)):
        written = export("model.ckpt", f"--step={asked}")
        assert written["step"] == step and f"is of step {step}," in written["warnings"][0]
    assert export("model.ckpt", "--step=16")["warnings"] == export("model.ckpt")["warnings"] == []


def test_an_export_warns_if_its_name_promises_another_format(export):
    assert "give --format safetensors" in export("model.safetensors")["warnings"][0]
    assert not export("model.safetensors", "--format=safetensors")["warnings"]
