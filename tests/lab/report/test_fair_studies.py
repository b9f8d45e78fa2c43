"""What a study averages, what it says about its own fairness, and its curves and stored rows."""

from __future__ import annotations

import json

import pytest
import yaml

from dd_lightning.cli import main
from dd_lightning.lab.report.latex import latex_table
from dd_lightning.lab.report.study import read_study, runs_csv, table_of
from dd_lightning.lab.report.study_curves import curve_of
from dd_lightning.lab.report.study_notes import study_notes
from dd_lightning.lab.report.study_report import draw_ranking
from dd_lightning.lab.report.style import house_style
from dd_lightning.records import summarize
from dd_lightning.records.series import Series
from dd_lightning.records.summary import write_summary
from dd_lightning.records.tape import runs_in
from tests.tapes import Tape

pytestmark = pytest.mark.unit


def add_run(sweep, given="", seed=1, loss=2.0, status="finished", late_s=0, version="1", **config):
    """Write a run of two learners that make a step of ten tokens every second, for 100 s."""
    folder = sweep / str(len(list(sweep.glob("*/job.json"))))
    folder.mkdir(parents=True)
    tape = Tape()
    tape.start(2, [10])
    tape.events[0] |= {"seed": seed, "versions": {"dd-lightning": version}}
    for learner, began_s in (("0", 0), ("1", late_s)):
        tape.join(began_s, learner)
        tape.state(began_s, learner, "training")
        tape.stats(100.0, learner, 100 - began_s, 10 * (100 - began_s))
    for at_s in (50, 100):
        where = {"checkpoint_t_s": at_s, "tokens_merged": 20 * at_s, "final": at_s == 100}
        tape.add("evaluation", 100.0, file=str(at_s), loss=loss * 100 / at_s, metrics={}, **where)
    tape.add("run_end", 100.0, status=status)
    config |= {"seed": seed, "task": {"data": {"seed": seed}}}
    (folder / "config.yaml").write_text(yaml.safe_dump(config))
    (folder / "job.json").write_text(json.dumps({"overrides": [*given.split(), f"seed={seed}"]}))
    (folder / "tape.jsonl").write_text("".join(json.dumps(row) + "\n" for row in tape.events))
    write_summary(folder, summarize(tape.events))
    (folder / "report.html").write_text("by dd_lightning")


def read(sweep, **plan):
    study = read_study(runs_in(sweep), plan)
    return study, table_of(study), " ".join(study_notes(study))


def test_seeds_are_averaged_however_they_were_logged_or_drawn(tmp_path):
    add_run(tmp_path, "logger=csv", 1, 2.0, logger={"csv": {"prefix": "a"}})
    add_run(tmp_path, "logger=aim ++study.x_label=a", 2, 3.0, study={"x_label": "a"})
    study, (row,), notes = read(tmp_path, measures=["validation_loss"])
    assert list(row.values()) == ["2", "2.5000 ± 0.7071", "2.00"] and not notes  # with tokens
    for axis, xs in (("steps", [50, 100]), ("tokens", [1000, 2000]), ("seconds", [50, 100])):
        curve = curve_of(study.groups[0], axis)
        assert (list(curve.x), list(curve.mean)) == (xs, [5.0, 2.5])
        assert list(curve.std) == pytest.approx([2**0.5, 0.5**0.5])
    assert [row["seed"] for row in read(tmp_path, x="seed")[1]] == ["1", "2"]


@pytest.mark.parametrize(
    ("edit", "cause"),
    [
        ({"rate": 0.2}, "rate"),
        ({"added": 1}, "added"),
        ({"version": "2", "added": 1}, "version"),
        ({"steps": 9, "algorithm": {"momentum": 0.5}}, "steps"),  # extended by a resume
    ],
)
def test_other_stored_settings_get_a_row_of_their_own(tmp_path, edit, cause):
    first = {"rate": 0.1, "steps": 5, "algorithm": {"momentum": 0.1}}
    add_run(tmp_path, "steps=5", 1, **first)
    add_run(tmp_path, "steps=5", 2, **first | edit)
    study, rows, notes = read(tmp_path)
    assert study.swept == (cause,) and [row["runs"] for row in rows] == ["1", "1"]
    assert f"differ in {cause}, so they are not averaged" in notes and "same seeds" in notes


def test_what_a_swept_setting_has_moved_is_named(tmp_path):
    for every in (8, 32):
        for name in ("lan", "far"):
            stored = {"algorithm": {"every": every, "gain": 8 / every}, "network": {"name": name}}
            add_run(tmp_path, f"algorithm.every={every} network={name}", **stored)
    _, rows, notes = read(tmp_path)
    assert notes == "Changing every also changed algorithm.gain (1.0, 0.25)."
    assert [row["gain"] for row in rows] == ["1.0", "1.0", "0.25", "0.25"]


def test_a_run_that_lacked_a_planned_learner_is_named(tmp_path):
    add_run(tmp_path, "network=lan")
    assert "never trained" not in read(tmp_path)[2]
    add_run(tmp_path, "network=far", learners=3)
    assert "With far, a planned learner never trained" in read(tmp_path)[2]


def test_a_late_learner_and_its_missing_tokens_are_named(tmp_path):
    add_run(tmp_path, "network=lan")
    add_run(tmp_path, "network=far", loss=3.0, late_s=60)
    notes = read(tmp_path)[2]
    assert "with far trained on 30% fewer tokens" in notes and "missed the first 60%" in notes


def test_interrupted_and_repeated_runs_are_no_seeds(tmp_path):
    add_run(tmp_path, "network=lan")
    add_run(tmp_path, "network=lan logger=aim")
    add_run(tmp_path, "network=far", status="interrupted")
    _, (row,), notes = read(tmp_path)
    assert row["runs"] == "1" and "did not finish: 2." in notes and "and seed: 0." in notes


@pytest.mark.parametrize(
    ("word", "said"),
    [
        ("study.x=every", "as algorithm.every | seed"),
        ("study.xlabel=a", "Did you mean study.x_label"),
        ("study.curves=[hours]", "study.curves"),
        ("study.labels={a: x, b: x}", "labels that all differ"),
        ("learners=3", "Other settings need new runs"),
        ("study.stored=nowhere.csv", "nowhere.csv cannot be read"),
    ],
)
def test_a_wrong_setting_of_a_report_is_refused(tmp_path, capsys, word, said):
    for every in (8, 32):
        add_run(tmp_path, f"algorithm.every={every}")
    assert main(["report", str(tmp_path), word]) == 2
    assert said in capsys.readouterr().err and not (tmp_path / "study.csv").exists()


def test_an_own_method_stands_beside_stored_rows_of_the_same_task(tmp_path):
    plan = {"x": "method", "lines": "link", "baseline": "best", "fixed": ["steps"]}
    for method, loss in (("best", 2.0), ("other", 3.0)):
        for link, more in (("good", 0.0), ("thin", 0.25)):
            add_run(tmp_path / "then", f"method={method} link={link}", loss=loss + more, steps=9)
    file = tmp_path / "stored.csv"
    file.write_text(runs_csv(read(tmp_path / "then", **plan)[0]), encoding="utf-8-sig")
    add_run(tmp_path / "now", "experiment=a method=mine link=thin codec=int8", loss=2.75, steps=9)
    study, rows, _ = read(tmp_path / "now", **plan, stored=str(file))
    assert [row["runs"] for row in rows] == [*["1 stored"] * 4, "1"]
    assert [row["behind best"] for row in rows] == ["–", "–", "1.0000", "1.0000", "0.5000"]
    with house_style():
        labels = draw_ranking(study).axes[0].get_yticklabels()
    assert [one.get_text() for one in labels] == ["best", "other", "mine, int8"]
    add_run(tmp_path / "longer", "method=mine link=thin", steps=99)
    _, rows, notes = read(tmp_path / "longer", **plan, stored=str(file))
    assert len(rows) == 1 and "steps is 99 instead of 9" in notes


def test_text_stays_text_in_latex():
    lines = latex_table([{"a_b": r"[\x]&", "c (%)": "1 ± 2"}], 1, ["one\n\\two"]).splitlines()
    assert lines[1:3] == [r"% one \two", r"\begin{tabular}{lr}"]
    assert lines[4] == r"a\_b & c (\%) \\"
    assert lines[6] == r"{[}\textbackslash{}x{]}\& & 1 $\pm$ 2 \\"


def test_a_timeline_has_a_gap_for_a_stop_and_a_mark_for_a_rollback():
    tape, series = Tape(), Series()
    tape.start(2, [10])
    for learner in ("10", "2"):
        tape.state(1.0, learner, "training")
    tape.stats(9.0, "2", 9, 90)
    tape.add("run_end", 9.0, status="interrupted")
    tape.add("rollback", 9.0, from_step=9, to_step=4, left=[])
    tape.add("syncer_start", 50.0, epoch=2, versions=[[1, 0]])
    tape.state(52.0, "2", "training")
    tape.stats(60.0, "2", 12, 120)
    for event in tape.events:
        series.feed(event)
    lanes = [(name, [span[:2] for span in lane]) for name, lane in series.lanes().items()]
    assert lanes == [("2", [(1, 9), (52, 60)]), ("10", [(1, 9)])]
    assert (series.stops, series.faults.rollbacks, series.faults.restarts) == ([(9, 50)], [9], [])


@pytest.mark.parametrize(("study", "x"), [({}, "rate"), ({"x_label": "merge rule"}, "rule")])
def test_a_label_without_a_setting_belongs_to_the_first_swept_one(tmp_path, study, x):
    for rule in ("average", "rda"):
        for rate in (0.5, 1.0):
            add_run(tmp_path, f"rule={rule} rate={rate}", rule=rule, rate=rate, study=study)
    assert read_study(runs_in(tmp_path)).x == x
