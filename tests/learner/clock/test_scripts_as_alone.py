"""A script has the same rates and end as a learner that it has alone, whatever happens to it."""

from __future__ import annotations

import dataclasses
import random
import zipfile

import pytest

from dd_lightning.cli import main
from dd_lightning.syncer.history import read_history
from dd_lightning.syncer.parts import sound_checkpoint
from tests.draws import each_seed
from tests.support.drawn_scripts import BATCHES, SECOND_PHASE, STEPS, Script, training_of
from tests.support.virtual_scripts import Events, VirtualRun

pytestmark = [
    pytest.mark.integration,
    pytest.mark.virtual,
    pytest.mark.filterwarnings("ignore:You're resuming from a checkpoint that ended"),
    pytest.mark.filterwarnings("ignore:When using `Trainer\\(accumulate_grad_batches"),
    pytest.mark.filterwarnings("ignore:You have overridden `optimizer_step`|.*the `GradientAcc"),
    pytest.mark.filterwarnings("ignore:The epoch parameter in `scheduler.step"),
    pytest.mark.filterwarnings("ignore:The dirpath has changed|Checkpoint directory .* exists"),
    pytest.mark.filterwarnings("ignore:Using ModelCheckpoint with manual optimization"),
]
NEAR = 6  # steps by which a learner may differ from the run without being corrected
SLOW = Events(slowness=3.0)
REPORTED = {
    "warm-up by epoch": (Script("trainer", "warm_up", "epoch", ("max_epochs",)), Events(8.0)),
    "second phase": (Script(habits=("new_optimizer",)), Events()),
    "late in the second phase": (Script(habits=("new_optimizer",)), Events(late_by=35)),
    "manual one-cycle": (Script("manual", "one_cycle", habits=("two_optimizers",)), SLOW),
    "told its epoch": (Script(scheduler="restarts", habits=("told_epoch",)), SLOW),
    "accumulation ramp": (Script(interval="epoch", habits=("accumulation_ramp",)), SLOW),
    "slow end by steps": (Script(validation="20 batches", saver="30 steps", pickles=True), SLOW),
    "slow end by epochs": (Script(validation="second epoch", saver="third epoch"), Events(2.5)),
    "no validation at the end": (Script(validation="4 batches"), SLOW),
    "interrupted fit": (Script(), Events(interrupt_at=35)),
    "interrupted by epochs": (Script("manual", "halving", "epoch"), Events(interrupt_at=20)),
    "interrupted with two schedulers": (
        Script("manual", "linear", habits=("two_schedulers",)),
        Events(interrupt_at=20),
    ),
    "interrupted second phase": (Script(habits=("new_optimizer",)), Events(interrupt_at=35)),
    "interrupted after a manual rate": (
        Script("manual", "halving", "epoch", ("rate_by_hand",)),
        Events(interrupt_at=25),
    ),
    "interrupted loop": (Script("plain", pickles=True), Events(interrupt_at=35)),
    "reads max_steps": (Script(scheduler="linear"), Events(0.6)),
    "rollback at the end": (Script("plain"), Events(rollback=(STEPS - 1, 0))),
    "unequal warm-ups after a rollback": (
        Script("fabric", optimizer="sgd"),
        Events(4.0, rollback=(30, 0)),
    ),
}


@pytest.fixture
def play(tmp_path, monkeypatch):
    return lambda script, events: VirtualRun(script, events, tmp_path, monkeypatch)


def wrong_rates(run, alone, excuses=()):
    """Return the rates that differ from the plain ones, other than those that `excuses` name."""
    wrong = []
    for learner in (0, 1):
        has_strayed = False
        for step in run.rates(learner):
            has_strayed |= step.position != step.made
            if learner and step.made == run.events.interrupt_at:
                has_strayed = True
            plain = alone.rates[step.position]
            is_later = max(step.epoch, plain.epoch) >= SECOND_PHASE
            own, right = step.rates, plain.rates
            named = set(excuses if has_strayed else ())
            if "told_epoch" in named or ("epoch" in named and step.epoch < 1):
                continue
            if is_later and "new_optimizer" in named:
                continue
            if "new_group" in named:
                own, right = without_added_group(step), without_added_group(plain)
            first = is_later and "rate_by_hand" in named
            if own[first:] != pytest.approx(right[first:], rel=1e-6):
                wrong.append((learner, step, plain.rates))
    return wrong


def without_added_group(step):
    return step.rates[:1] + step.rates[1 + (step.epoch >= SECOND_PHASE) :]


def check_last_hooks(run, alone):
    """A learner may also save at an interval of its own steps, and validates at least once."""
    for learner, machine in {one.index: one for one in run.machines}.items():
        own, plain = machine.training.last_hooks, alone.last_hooks
        has_other_epochs = learner and run.events.interrupt_at
        if has_other_epochs or "shorter_epochs" in run.script.habits or not machine.training.rates:
            assert own[-1:] == plain[-1:]
            continue
        assert "save" in own or "save" not in plain
        if "validation" in plain:
            own = [one.removeprefix("first ") for one in own]
        extra = ("save", "first validation")
        assert [one for one in own if one not in extra] == [o for o in plain if o not in extra]


def check(run, alone):
    script = run.script
    assert not run.rows("guard") and run.tape[-1]["status"] == "finished"
    for learner in (0, 1):
        assert all(step.position < len(alone.rates) for step in run.rates(learner))
    assert max(step.position for step in run.rates(0)[-3:]) >= len(alone.rates) - 1 - NEAR
    merged = [row for row in run.rows("contribution") if row["verdict"] == "accepted"]
    assert max(row["step"] for row in merged if row["learner"] == "0") == len(run.rates(0))
    named = [habit for habit, words in script.excuses.items() if words in str(run.warnings)]
    wrong = wrong_rates(run, alone, named)
    has_phase = {"new_optimizer", "new_group", "rate_by_hand"}.intersection(script.habits)
    if has_phase and run.events.rollback and run.machines[-1].training.saved:
        wrong = [row for row in wrong if not row[0]]  # it was built in its checkpoint's phase
    assert wrong == []
    check_last_hooks(run, alone)
    if not script.excuses:
        assert not [text for text in run.warnings if "the script" in text or "not follow" in text]
    for rollback in run.rows("rollback"):
        assert not any("missing from" in text for text in run.warnings)
        reloaded = max(row["step"] for row in run.rows("reload") if row["learner"] == "0")
        assert len(run.rates(0)) - reloaded >= len(alone.rates) - rollback["to_step"] - 2 * NEAR


ONCE_FAILED = [1798941625, 1798962549, 1798962550, 1798962596]
ONCE_FAILED += [1798976118, 1798976149, 1798976154, 1798976158, 1798976179, 1798989612]
ONCE_FAILED += [1799428159, 1799428185, 1799477496, 1799555684]
ONCE_FAILED += [1799501664, 1799501679, 1799501680, 1799501690, 1799501702, 1799501704, 1799501728]


@each_seed(quick=3, slow=8, once_failed=ONCE_FAILED)
def test_a_drawn_script_trains_as_it_would_alone(play, seed):
    rng = random.Random(seed)
    script, events = Script.draw(rng), Events.draw(rng)
    plain = training_of(script).run()
    if events.rollback:  # a script that is bounded by epochs may be shorter
        rollback = (min(events.rollback[0], len(plain.rates) - 1), events.rollback[1])
        events = dataclasses.replace(events, rollback=rollback)
    print(script, events)
    check(play(script, events), plain)


@pytest.mark.parametrize("name", REPORTED)
def test_common_scripts_have_exactly_their_plain_rates(play, name):
    script, events = REPORTED[name]
    run, plain = play(script, events), training_of(script).run()
    check(run, plain)
    assert wrong_rates(run, plain) == []


@pytest.mark.parametrize("events", [Events(interrupt_at=35), Events(restart_at=35)], ids=str)
def test_a_scheduler_keeps_its_rates_although_an_epoch_begins_again(play, events):
    script = Script("manual", "halving", "epoch")
    run, plain = play(script, events), training_of(script).run()
    assert wrong_rates(run, plain) == []
    assert not [text for text in run.warnings if "scheduler" in text]


def test_two_schedulers_of_one_optimizer_are_stepped_in_the_scripts_order(play):
    script = Script("plain", "restarts", "epoch", ("two_schedulers",))
    check(play(script, Events(1.5, late_by=23)), training_of(script).run())


def test_a_rate_set_by_hand_is_warned_of_although_it_equals_the_last_steps(play):
    script = Script("plain", "restarts", "epoch", ("rate_by_hand",))
    run, plain = play(script, Events()), training_of(script).run()
    before, after = plain.rates[SECOND_PHASE * BATCHES - 1 :][:2]
    assert before.rates == after.rates  # the scheduler doubles the rate, and the script halves it
    assert any("sets a learning rate by hand" in text for text in run.warnings)
    assert wrong_rates(run, plain) == []


@pytest.mark.slow
@pytest.mark.parametrize("loop", ["trainer", "plain"])
def test_an_added_group_has_its_rate_after_a_rollback_behind_a_restart(play, loop):
    script = Script(loop, "halving", habits=("new_group",))
    run = play(script, Events(restart_at=33, rollback=(50, 0)))
    plain = training_of(script).run()
    assert [row for row in wrong_rates(run, plain) if len(row[2]) == 2] == []


@pytest.mark.slow
def test_the_run_names_steps_that_learners_end_without(play):
    run = play(Script("plain"), Events(rollback=(STEPS - 1, 0), is_announced=False))
    assert sum("missing from the model" in text for text in run.warnings) == 2


@pytest.mark.slow
def test_a_rollback_refuses_a_step_not_reached_and_never_takes_damaged_weights(play, capsys):
    run = play(Script("plain"), SLOW).folder / "run"
    history, target = read_history(run / "syncer"), sound_checkpoint(run / "syncer", 30)
    assert main(["rollback", str(run), "--to-step", "4000"]) == 2
    assert f"allowed: 0 to {STEPS}" in capsys.readouterr().err
    with zipfile.ZipFile(target) as archive:
        tensor = archive.read(next(one for one in archive.namelist() if one.endswith("/data/0")))
    target.write_bytes(target.read_bytes().replace(tensor, tensor[::-1], 1))
    assert main(["rollback", str(run), "--to-checkpoint", target.name]) == 2
    assert "is damaged" in capsys.readouterr().err
    assert read_history(run / "syncer") == history
    assert main(["rollback", str(run), "--to-step", "30"]) == 0
    damaged = next(info.step for info in history if info.file == target.name)
    before = max(info.step for info in history if info.step < damaged)
    assert read_history(run / "syncer")[0].step == before
