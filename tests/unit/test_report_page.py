"""Figures and `report.html`: made from the tape alone, self-contained, everything escaped."""

from __future__ import annotations

import json
import re
import sys
from html.parser import HTMLParser
from pathlib import Path
from statistics import fmean
from typing import Any
from xml.etree import ElementTree

import pytest

from dd_lightning.experiment.run_files import FIGURE_TITLES
from dd_lightning.lab.report import page, style
from dd_lightning.lab.report.figures import draw_timeline, draw_train_loss, token_parts
from dd_lightning.lab.report.page import answer, format_seconds, question, render_run, report_run
from dd_lightning.lab.report.style import DARK, LINES, PALE, PAPER
from dd_lightning.records import read_tape, summarize
from dd_lightning.records.data_account import ACCOUNT, Account
from dd_lightning.records.series import AWAY, HANDING_IN, PAUSED, STEPPING, Series, Span
from dd_lightning.records.summary import RunReader, compare_bytes, data_parallel_bytes, format_bytes
from dd_lightning.records.tape import runs_in
from tests.fleet_tapes import fleet_tape
from tests.tapes import Tape, assert_valid, small_tape

pytestmark = pytest.mark.unit
DRAWN = set(FIGURE_TITLES) - {"metric", "loss_sets"}  # of a task that has only one loss
NASTY = "<b>\"'&"


def write_tape(folder: Path, events: list[dict]) -> Path:
    folder.mkdir(parents=True, exist_ok=True)
    lines = "".join(json.dumps(event) + "\n" for event in events)
    (folder / "tape.jsonl").write_text(lines)
    return folder


class Page(HTMLParser):
    """Collects what a browser would fetch, the tags, and the text."""

    def __init__(self, page: str) -> None:
        super().__init__()
        self.links: list[str] = []
        self.tags: list[str] = []
        self.text = ""
        self.feed(page)

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.tags.append(tag)
        self.links += [value or "" for name, value in attrs if name in ("src", "href", "data")]

    def handle_data(self, data: str) -> None:
        self.text += data


@pytest.fixture(scope="module")
def run_dir(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A reported run whose texts try to break the page."""
    events = fleet_tape(2, 24, names=["0", NASTY], config={"task": {"name": NASTY}, "note": NASTY})
    tape = Tape(events)
    tape.add("warning", 5.0, text=NASTY)
    folder = write_tape(tmp_path_factory.mktemp("run"), tape.events)
    report_run(folder)
    return folder


def test_report_writes_the_promised_files(run_dir: Path) -> None:
    figures = sorted(path.name for path in (run_dir / "figures").iterdir())
    assert figures == sorted(f"{name}.{kind}" for name in DRAWN for kind in ("png", "svg"))
    pictures = (run_dir / "figures").glob("*.png")
    assert all(picture.read_bytes()[:4] == b"\x89PNG" for picture in pictures)
    summary = json.loads((run_dir / "summary.json").read_text())
    assert_valid(summary)
    assert summary == summarize(read_tape(run_dir / "tape.jsonl"))


def test_page_needs_nothing_from_outside(run_dir: Path) -> None:
    page = Page((run_dir / "report.html").read_text())
    assert len(page.links) == len(DRAWN)
    assert all(link.startswith("data:image/svg+xml;base64,") for link in page.links)
    assert not {"script", "link", "iframe", "object"} & set(page.tags)
    style_sheet = (run_dir / "report.html").read_text().split("</style>")[0]
    assert "url(" not in style_sheet and "@import" not in style_sheet
    assert "prefers-color-scheme: dark" in style_sheet


def test_page_escapes_every_text_of_the_run(run_dir: Path) -> None:
    page = (run_dir / "report.html").read_text()
    assert NASTY not in page and "<b>&quot;" not in page
    # title and heading (the task), the row, the warning; JSON spells the quotation mark \"
    assert Page(page).text.count(NASTY) >= 4
    assert Page(page).text.count(json.dumps(NASTY)) >= 3


def test_figures_follow_the_reader_s_colours(run_dir: Path) -> None:
    for path in (run_dir / "figures").glob("*.svg"):
        drawing = ElementTree.parse(path)
        text = style.for_page(path.read_text())
        _, _, dark = text.partition("@media(prefers-color-scheme:dark)")
        assert dark and all(f"--{one[1:]}:{other}" in dark for one, other in DARK.items())
        assert NASTY not in text and "<text" not in text  # letters are paths
        fixed = set(re.findall(r"(?:fill|stroke): *(#[0-9a-f]{6})", text))
        assert not fixed, f"{path.name} has colours that stay the same on a dark page: {fixed}"
        assert drawing.getroot().tag.endswith("svg")


def test_dark_colours_are_legible_and_apart() -> None:
    paper = luminance(DARK[PAPER])
    for light, dark in DARK.items():
        if light not in (PAPER, PALE):
            assert (luminance(dark) + 0.05) / (paper + 0.05) > 4.5, light
    assert len({colour for colour, _ in LINES}) == len({DARK[colour] for colour, _ in LINES})


def luminance(colour: str) -> float:
    """Relative, as of WCAG."""
    parts = [int(colour[place : place + 2], 16) / 255 for place in (1, 3, 5)]
    linear = [one / 12.92 if one <= 0.04045 else ((one + 0.055) / 1.055) ** 2.4 for one in parts]
    return sum(weight * one for weight, one in zip((0.2126, 0.7152, 0.0722), linear, strict=True))


def test_the_question_of_the_run_is_answered_at_the_top() -> None:
    report = summarize(small_tape()), read_series(small_tape())
    said = answer(*report)
    assert said.startswith("2 learners brought the validation loss from 5.500 to 3.250 in 15.0 s. ")
    assert "79.4% of the time allocated to them was computing" in said
    assert "no round took longer than 0.3 s" in said and "fault" not in said
    # (80 + 60) steps * 2 * 1/2 * 400 * 4 = 224 000 bytes, against 12 000 + 6 200
    assert "17.8 KiB crossed the wire" in said and "sent 219 KiB (12.3 times as much)" in said
    page = render_run(*report)
    assert page.index("without waiting for each other") < page.index("brought the validation loss")
    assert page.index("brought the validation loss") < page.index('class="tiles"')


def test_a_change_is_dated_where_each_learner_has_taken_it() -> None:
    rows = [
        *small_tape(),
        {"event": "setting", "t_s": 90, "key": "lr", "old": 4, "new": 1, "resumed_from": 52},
        {"event": "settings_taken", "t_s": 99, "learner": "0", "keys": ["lr"], "step": 1030},
    ]
    page = render_run(summarize(rows), read_series(rows), [])
    assert page.index("lr from 4 to 1") < page.index("from step 1030 on, learner 0 has its new lr")
    assert "step 52" not in page


def test_a_ruined_run_leads_with_verdict_loss_and_warnings() -> None:
    summary, series = (
        summarize(small_tape()) | {"ruined": f"ruined: {NASTY}"},
        read_series(small_tape()),
    )
    summary["loss"] |= {"initial": None, "validation": None, "train_last": 1589.0}
    series.evaluated, series.first_train_loss = [], (1.0, 0.675)
    series.warnings.update(f"trouble {index}" for index in range(7))
    top, rest = render_run(summary, series, [Path("loss_time.png")]).split('<div class="tiles">')
    said = Page(top).text
    assert f"Ruined: {NASTY}" in said and "Finished" not in said
    assert "The training loss rose from 0.675 to 1589" in said
    assert "trouble 0" in said and "2 more" in said and "trouble 6" in rest
    assert FIGURE_TITLES["loss_time"] not in rest


@pytest.mark.parametrize(
    ("seconds", "said"), [(0.0123, "12.3 ms"), (0.9999, "1.00 s"), (1.22, "1.22 s")]
)
def test_steps_are_given_in_a_unit_that_suits_them(seconds: float, said: str) -> None:
    summary = summarize(small_tape())
    summary["per_learner"]["0"]["step_seconds_p50"] = seconds
    assert f"<td>{said}</td>" in render_run(summary, read_series(small_tape()))


def test_all_of_32_learners_are_drawn_and_the_worst_is_named() -> None:
    series = read_series(fleet_tape(32, 8))
    series.train_losses = {str(one): [(1.0, 5.0), (2.0, 3.0)] for one in range(32)}
    series.train_losses["29"].append((3.0, 900.0))
    (axes,) = draw_train_loss(series).axes
    labels = [one.get_text() for one in axes.get_legend().get_texts()]
    assert len(axes.lines) == 32 and (labels[0], labels[-1]) == ("learner 29", "28 others")
    assert len(draw_timeline(series).axes[0].get_yticks()) == 32


def test_faults_are_asked_for_and_what_they_cost_is_said() -> None:
    tape = Tape(small_tape())
    for kind in ("kill", "kill", "kill", "kill_syncer"):
        tape.add("fault", 5.0, kind="x", action=kind, target="0", planned={}, fired=5.0)
    result = summarize(small_tape()), read_series(tape.events)
    assert question(*result) == "Did the run hold up under 4 faults, and what did they cost?"
    assert "With 4 faults (3 kill, 1 kill syncer), " in answer(*result)
    # of 14,000 tokens, 100 x 3/4 were overwritten, and 1300 x 3/4 + 2000 x 1/4 died with learner 1
    said = answer(*result)
    assert "learners were offline for 2.0 s in all" in said
    assert "% were lost: 10.5% with a process or in a rollback" in said


def configured(**config: Any) -> Series:
    """Of a run with this configuration that has not begun."""
    return read_series([{"event": "run", "t_s": 0.0, "config": config}])


@pytest.mark.parametrize(
    ("network", "said"),
    [
        ({"regions": ["us_east", "eu_west", "tokyo"]}, "3 learners in us east, eu west and tokyo "),
        ({"regions": ["us_east", "eu_west"], "learner_regions": ["eu_west"]}, "3 learners brought"),
        ({"regions": ["local"]}, "3 learners brought"),
    ],
)
def test_the_answer_says_where_learners_are(network: dict, said: str) -> None:
    summary = summarize(small_tape()) | {"learners": 3}
    assert answer(summary, configured(network=network, learners=3)).startswith(said)


def test_a_data_parallel_run_is_asked_other_things() -> None:
    result = summarize(small_tape()), configured(algorithm={"preset": "data_parallel"})
    assert question(*result).startswith("What did data-parallel training come to")
    assert "went from member to member" in answer(*result)


def test_data_parallel_bytes_is_the_ring_all_reduce_formula() -> None:
    assert data_parallel_bytes([10, 10, 10, 10], 1000) == 4 * 10 * 2 * 3 * 1000 * 4 // 4
    assert data_parallel_bytes([10], 1000) == 0
    assert data_parallel_bytes([], 1000) == 0
    summary = summarize([])
    assert compare_bytes(summary, 10)["ratio"] is None


def test_formats() -> None:
    assert [format_bytes(n) for n in (0, 1023, 1024, 1010 * 1024, 5 * 2**30)] == [
        "0 B",
        "1023 B",
        "1 KiB",
        "1010 KiB",
        "5 GiB",
    ]
    said = [format_seconds(seconds) for seconds in (0.0831, 42.06, 308, 7500)]
    assert said == ["0.083 s", "42.1 s", "5 min 08 s", "2 h 05 min"]


def test_an_empty_run_has_a_page_too(tmp_path: Path) -> None:
    tape = Tape()
    tape.start(2, [10])
    tape.add("run_end", 1.0, status="interrupted")
    page = report_run(write_tape(tmp_path, tape.events)).read_text()
    assert "No learner joined" in page and "Interrupted:" in page
    assert json.loads((tmp_path / "summary.json").read_text())["status"] == "interrupted"


@pytest.fixture
def no_figures(monkeypatch: pytest.MonkeyPatch) -> None:
    """Drawing takes a second or two; these tests look at the rest."""
    monkeypatch.setattr(page, "write_figures", lambda *given: [])


@pytest.mark.usefixtures("no_figures")
def test_evaluations_beside_the_tape_count_until_they_are_on_it(tmp_path: Path) -> None:
    events = [event for event in small_tape() if event["event"] != "evaluation"]
    write_tape(tmp_path, events)
    lines = ['{"file": "a", "loss": 2.5, "final": true}\n', '{"file": "torn']
    (tmp_path / "evaluations.jsonl").write_text("".join(lines))
    report_run(tmp_path)
    assert json.loads((tmp_path / "summary.json").read_text())["loss"]["validation"] == 2.5
    write_tape(tmp_path, small_tape())
    report_run(tmp_path)
    assert json.loads((tmp_path / "summary.json").read_text())["loss"]["validation"] == 3.25


def test_no_tape_is_refused(tmp_path: Path) -> None:
    with pytest.raises(ValueError, match=r"holds no tape\.jsonl"):
        report_run(tmp_path)


def test_runs_in_a_multirun(tmp_path: Path) -> None:
    runs = [write_tape(tmp_path / name, small_tape()) for name in ("0", "1")]
    assert runs_in(tmp_path) == runs
    assert runs_in(runs[0]) == [runs[0]]
    with pytest.raises(ValueError, match="or of a multirun"):
        runs_in(runs[0] / "syncer")


def test_missing_matplotlib_names_the_extra(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "matplotlib", None)
    with pytest.raises(ImportError, match=r"dd-lightning\[kit\]"), style.house_style():
        pass


def read_series(events: list[dict]) -> Series:
    series = Series()
    for event in events:
        series.feed(event)
    return series


def test_lanes_follow_states_deaths_and_returns() -> None:
    lanes = read_series(small_tape()).lanes()
    assert lanes["0"][0] == Span(2.0, 10.0, STEPPING)
    assert lanes["1"][:3] == [
        Span(3.0, 6.0, STEPPING),
        Span(6.0, 8.0, AWAY),
        Span(8.0, 12.0, STEPPING),
    ]


def test_a_pause_does_not_begin_at_the_first_step() -> None:
    tape = Tape()
    tape.join(0.5, "0")
    tape.state(1.1, "0", "training", step=1, first_step_started_s=1.0)
    tape.state(5.0, "0", "paused", step=30, first_step_started_s=1.0)
    tape.state(7.0, "0", "training", step=31, first_step_started_s=1.0)
    tape.state(9.0, "0", "finishing", step=60, first_step_started_s=1.0)
    assert read_series(tape.events).lanes()["0"] == [
        Span(1.0, 5.0, STEPPING),
        Span(5.0, 7.0, PAUSED),
        Span(7.0, 9.0, STEPPING),
        Span(9.0, 9.0, HANDING_IN),
    ]


def test_byte_rates_hold_every_byte() -> None:
    summary = summarize(small_tape())
    edges, up, down = read_series(small_tape()).traffic.byte_rates()
    assert len(edges) > 3
    width = edges[1]
    assert sum(up) * width == pytest.approx(summary["bytes"]["up"])
    assert sum(down) * width == pytest.approx(summary["bytes"]["down"])


def test_parts_of_a_learner_add_up_to_all_its_tokens() -> None:
    reader = RunReader()
    for event in fleet_tape(3, 40):
        reader.feed(event)
    for name, learner in reader.summary()["per_learner"].items():
        parts = token_parts(name, learner, reader.tokens)
        assert sum(parts.values()) == pytest.approx(100.0)
        assert parts["other"] == pytest.approx(0.0, abs=1e-9)


def test_warnings_are_counted_and_cut() -> None:
    series = Series()
    series.warnings.update({f"w{index}": 1 + index for index in range(60)})
    page = render_run(summarize([]), series)
    assert "w1 (2 times)" in page and "10 more are in the event log" in page


def test_the_page_shows_training_loss_agreement_and_data_with_names_as_text(tmp_path: Path) -> None:
    name = "$SITE_$RANK"  # no formula for matplotlib
    events = fleet_tape(2, 24, names=["0", name])
    folder = write_tape(tmp_path, events)
    account = Account(held_out="the files in val/")
    account.note("skipped", "not an image", NASTY, count=3)
    account.write(folder / f"{ACCOUNT}.json")
    html = report_run(folder).read_text()
    text = Page(html).text
    assert NASTY not in html and f"skipped: 3 (not an image): {NASTY}" in text
    assert "held out: the files in val/" in text and "there were 3 skipped" in text
    series = Series()
    for event in events:
        series.feed(event)
    merged = [one for one in events if one["event"] == "merge" and len(one["contributors"]) > 1]
    assert f"agreement {fmean(one['agreement'] for one in merged):.2f}" in text
    (axes,) = draw_train_loss(series).axes
    assert [one.get_text() for one in axes.get_legend().texts] == ["learner 0", f"learner {name}"]
    said = [one for one in events if one["event"] == "learner_stats" and one["learner"] == "0"]
    assert axes.lines[0].get_ydata()[-1] == said[-1]["loss"]
