"""If all sites are cut off from a living syncer, the model ends as if the syncer had crashed."""

import pytest
import torch

from tests.integration.test_replay import replayed
from tests.support.stand_in_runs import FAST, play, settings_of

pytestmark = [pytest.mark.integration, pytest.mark.virtual]
RUN = "trainer.max_steps=160 timeouts.queue=3600 checkpoint.every_s=10 chaos.min_left_s=0"
START_S, OUTAGE_S = 30, 110


def distances_moved(folder):
    newest = max((folder / "syncer").glob("*.ckpt"), key=lambda path: path.stat().st_mtime_ns)
    return [weights.mean().item() for weights in torch.load(newest)["state_dict"].values()]


@pytest.mark.filterwarnings("ignore:You're resuming", "ignore:The dirpath has changed")
def test_the_work_of_the_outage_gets_no_outer_step_that_would_overshoot(tmp_path, capsys):
    crash = f"chaos=plan chaos.not_before=start chaos.faults=[{{kind:kill_syncer,at_s:{START_S}}}]"
    crashed, cut = tmp_path / "crashed", tmp_path / "cut"
    crashed.mkdir()
    cut.mkdir()
    play(settings_of([FAST, FAST], f"{RUN} {crash} simulate.restart_s={OUTAGE_S}"), crashed)
    outages = [{"region": "hub", "start_s": START_S, "seconds": OUTAGE_S}]
    play(settings_of([FAST, FAST], RUN, outages=outages), cut)
    assert distances_moved(cut) == pytest.approx(distances_moved(crashed), rel=0.1)
    code, replay = replayed(capsys, cut)
    assert (code, replay["equal"]) == (0, True), replay
