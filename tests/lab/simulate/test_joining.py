"""What a join costs a billion parameters under the default settings, and that it is replayed."""

import pytest
import torch

from tests.draws import in_turn
from tests.integration.test_replay import replayed
from tests.support.stand_in_runs import FAST, Vectors, play, settings_of

pytestmark = [pytest.mark.integration, pytest.mark.virtual]
FAULTS = "chaos=plan chaos.not_before=start chaos.faults="
slow = pytest.mark.slow
PRETRAINED = torch.randn(512, generator=torch.Generator().manual_seed(0))


class PartlyIdle(Vectors):
    """One trained parameter gets no gradient, so only a rounding error could move it."""

    def __init__(self, own):
        super().__init__(own)
        self.idle = torch.nn.Parameter(PRETRAINED.clone())


@pytest.fixture(autouse=True)
def partly_idle(monkeypatch):
    monkeypatch.setattr("tests.support.stand_in_runs.Vectors", PartlyIdle)


def idle_of(folder):
    newest = max((folder / "syncer").rglob("*.ckpt"), key=lambda path: path.stat().st_mtime_ns)
    return torch.load(newest)["state_dict"]["idle"]


def test_a_joiner_is_merged_after_about_one_byte_a_parameter(tmp_path, capsys):
    found = play(
        settings_of([FAST, (500, 500)], "trainer.max_steps=64 simulate.joins={1:20}"), tmp_path
    )
    merges = found.events("merge")
    wait_s = next(row["t_s"] for row in merges if "1" in row["contributors"]) - 20
    assert 1 < wait_s * 500e6 / 8 / 1e9 < 1.4
    assert any(row["downloads"].get("copies") for row in merges) and not found.events("warning")
    assert idle_of(tmp_path).equal(PRETRAINED)
    code, replay = replayed(capsys, tmp_path)
    assert (code, replay["equal"]) == (0, True), replay


STORIES = {
    "replaced": "{kind:kill,target:1,at_s:30}",
    "cut off": "{kind:kill,target:1,at_s:30},{kind:partition,target:1,at_s:42,seconds:12}",
    "restart": "{kind:kill_syncer,at_s:30}",
}


@slow
@pytest.mark.filterwarnings("ignore:You're resuming", "ignore:The dirpath has changed")
@pytest.mark.parametrize(("story", "mbit_s"), in_turn(STORIES, (500, 200)))
def test_rounded_weights_stay_out_of_the_model_and_are_replayed(story, mbit_s, tmp_path, capsys):
    more = f"trainer.max_steps=130 checkpoint.every_s=20 {FAULTS}[{STORIES[story]}]"
    assert play(settings_of([FAST, (mbit_s, mbit_s)], more), tmp_path).events("rounded")
    # A late apply mixes in what the 4-bit changes after a keyframe have not yet made up for.
    rounding = PRETRAINED.abs().max() / 254
    assert (idle_of(tmp_path) - PRETRAINED).abs().max() < rounding / 100
    code, replay = replayed(capsys, tmp_path)
    assert (code, replay["equal"]) == (0, True), replay


class Anchored(Vectors):
    """Its loss depends on the weights that `on_train_start` has seen."""

    anchor = 0.0

    def on_train_start(self):
        self.anchor = self.vectors[0].item()

    def training_step(self, batch, index):
        return super().training_step(batch + self.anchor + self.current_epoch, index)


def test_a_late_learner_is_replayed(tmp_path, capsys, monkeypatch):
    monkeypatch.setattr("tests.support.stand_in_runs.Vectors", Anchored)
    # The event log does not say which versions a start hook has seen.
    monkeypatch.setattr(Anchored, "on_train_start", lambda _: None)
    words = "trainer.max_steps=24 trainer.limit_train_batches=10 simulate.joins={1:14}"
    found = play(settings_of([FAST, FAST], f"{words} simulate.parameters=1e5"), tmp_path)
    assert found.events("join")[1]["start_step"] > 10
    assert any("1" in row["contributors"] for row in found.events("merge"))
    code, replay = replayed(capsys, tmp_path)
    assert (code, replay["equal"]) == (0, True), replay
