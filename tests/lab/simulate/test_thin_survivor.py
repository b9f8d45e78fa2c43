"""A real model keeps an outage's training in all tensors, though only a thin link holds it."""

import pytest
import torch

from tests.integration.test_replay import replayed
from tests.support.stand_in_runs import FAST, play, settings_of

pytestmark = [pytest.mark.integration, pytest.mark.virtual, pytest.mark.slow]
OUTAGE_S, RATE = 90, 1e-3
FAULTS = (
    "{kind:pause,target:1,at_s:60,seconds:75},{kind:partition,target:1,at_s:60,seconds:75},"
    "{kind:kill_syncer,at_s:146},{kind:kill,target:0,at_s:146}"
)


def steps_in_tensors(folder):
    """Under a plain average, each step of AdamW moves every weight by the learning rate."""
    newest = max((folder / "syncer").glob("*.ckpt"), key=lambda path: path.stat().st_mtime_ns)
    tensors = torch.load(newest)["state_dict"].values()
    return [abs(float(weights.mean())) / RATE for weights in tensors]


@pytest.mark.filterwarnings("ignore:You're resuming", "ignore:The dirpath has changed")
def test_fragments_whose_downloads_it_has_missed_get_its_steps_too(tmp_path, capsys):
    plain = "algorithm.outer.lr=1 algorithm.outer.momentum=0"
    faults = f"chaos=plan chaos.not_before=start chaos.faults=[{FAULTS}]"
    run = f"trainer.max_steps=400 checkpoint.every_s=10 simulate.restart_s={OUTAGE_S}"
    play(settings_of([FAST, (220, 220)], f"{plain} {faults} {run}"), tmp_path)
    steps = steps_in_tensors(tmp_path)
    assert max(steps) - min(steps) < OUTAGE_S / 2
    code, replay = replayed(capsys, tmp_path)
    assert (code, replay["equal"]) == (0, True), replay


@pytest.mark.filterwarnings("ignore:You're resuming", "ignore:The dirpath has changed")
def test_a_recovery_from_a_faster_link_keeps_every_step_and_takes_it_back(
    tmp_path, tmp_path_factory, capsys
):
    plain = "algorithm.outer.lr=1 algorithm.outer.momentum=0"
    faults = "chaos=plan chaos.not_before=start chaos.faults=[{kind:kill_syncer,at_s:60}]"
    run = f"trainer.max_steps=300 checkpoint.every_s=10 simulate.restart_s={OUTAGE_S}"
    played = play(settings_of([FAST, (220, 220)], f"{plain} {faults} {run}"), tmp_path)
    recoveries = [row for row in played.events("merge") if row["reanchor"]]
    assert {name for row in recoveries for name in row["contributors"]} == {"0"}
    later = [row for row in played.events("merge") if 240 < row["t_s"] < 290]
    assert {row["fragment"] for row in later if "1" in row["contributors"]} == set(range(12))
    calm = tmp_path_factory.mktemp("calm")
    play(settings_of([FAST, (220, 220)], f"{plain} {run}"), calm)
    assert min(steps_in_tensors(tmp_path)) > min(steps_in_tensors(calm)) - 12
    code, replay = replayed(capsys, tmp_path)
    assert (code, replay["equal"]) == (0, True), replay
