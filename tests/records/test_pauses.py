"""The pause before a resume changes no measure and no chart, while a crash still costs time."""

import pytest

from dd_lightning.experiment.settings.study import StudyPlan
from dd_lightning.lab.report import figures
from dd_lightning.lab.report.measures import MEASURES, StudyRun
from dd_lightning.records.running_summary import RunRecord
from tests.tapes import Tape

pytestmark = pytest.mark.unit


def resumed_after(pause_s, status="interrupted", cause="join"):
    """Return the record of a learner that twice trains for 10 s, of which it steps 9."""
    tape = Tape()
    tape.start(1, [10])
    tape.evaluation(0.5, 4.0, initial=True)
    for part, began_s in ((1, 0.0), (2, 12.0 + pause_s)):
        if part == 2:
            tape.add("syncer_start", began_s, epoch=2, versions=[[1, 1]])
        tape.join(began_s + 1, "0", part, cause=cause)
        tape.state(began_s + 2, "0", "training", part)
        tape.contribution(began_s + 7, part, 0, "0", 50, epoch=part, generation=part)
        tape.merge(began_s + 8, part, 0, part, ["0"], epoch=part)
        tape.stats(began_s + 12, "0", 10 * part, 100, part, seconds_stepping=9, loss=1, bytes_up=9)
        tape.evaluation(began_s + 12, 4.0 - part, tokens_merged=50 * part)
        if status:
            tape.add("run_end", began_s + 12, status=status)
    record = RunRecord()
    for event in tape.events:
        record.feed(event)
    return record


@pytest.mark.parametrize("status", ["interrupted", "finished", "failed"])
@pytest.mark.parametrize("pause_s", [1, 600])
def test_no_measure_depends_on_the_pause(pause_s, status):
    record = resumed_after(pause_s, status)
    plan = StudyPlan(target_loss=2.5)
    run = StudyRun(record.reader.summary(), record.series.without_stops(), plan)
    names = ("goodput", "uptime", "seconds", "training_seconds", "seconds_to_loss")
    assert [MEASURES[name].of(run) for name in names] == pytest.approx([0.9, 1, 24, 22, 18])
    assert run.summary["seconds"] == record.series.end_s == 24 + pause_s


def test_the_time_after_a_crash_is_lost():
    record = resumed_after(600, status=None)
    assert record.reader.summary()["goodput"] == pytest.approx(18 / 622)
    assert not record.series.stops


def test_a_run_whose_learners_lived_on_was_not_stopped():
    assert not resumed_after(600, "failed", cause="re-attach").series.stops


def test_no_chart_has_room_for_the_pause(tmp_path, monkeypatch):
    monkeypatch.setattr(figures.style, "save_figure", lambda figure, path: figure)
    record = resumed_after(600)
    reader = record.reader
    drawn = figures.write_figures(tmp_path, record.series, reader.tokens, reader.summary())
    timed = [axes for figure in drawn for axes in figure.axes if "pauses" in axes.get_xlabel()]
    assert len(timed) == 6
    assert 24 <= max(axes.get_xlim()[1] for axes in timed) < 30
