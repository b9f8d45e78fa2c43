"""A study's figures and tables can go into a paper as they are."""

import json
from xml.etree import ElementTree

import pytest
from torch.utils.data import DataLoader

from dd_lightning.cli import main
from dd_lightning.lab.api import launch
from dd_lightning.lab.report import style
from dd_lightning.lab.report.figures import draw_loss, draw_set_losses
from dd_lightning.lab.report.study import Spread, cell, read_study
from dd_lightning.lab.report.study_curves import draw_curves, draw_set_curves
from dd_lightning.lab.report.study_report import draw_measures, draw_pareto, report_study
from dd_lightning.records.running_summary import read_results
from dd_lightning.records.tape import runs_in
from tests.experiment.training import test_task_habits as habits
from tests.experiment.training.test_task_habits import without_figures  # noqa: F401

pytestmark = [pytest.mark.integration, pytest.mark.virtual]
COLOURS = {"Decoupled DiLoCo": style.BLUE, "DDP": style.ORANGE}


class OnTwoSets(habits.Line):
    def validation_step(self, batch, index, dataloader_idx):
        self.log("val_loss", self.training_step(batch, index))


class TwoSets(habits.Points):
    def __init__(self, far=3.0):
        super().__init__()
        self.far = far

    def val_dataloader(self):
        return [DataLoader(habits.SAMPLES + shift, 48) for shift in (0.0, self.far)]


def sweep(folder, *words):
    task = f"name: line\nmodule:\n  _target_: {__name__}.OnTwoSets\n"
    task += f"data:\n  _target_: {__name__}.TwoSets\n"
    (folder / "conf/task").mkdir(parents=True, exist_ok=True)
    (folder / "conf/task/line.yaml").write_text(task)
    shared = "task=line mode=simulate learners=2 trainer.max_steps=48 trainer.log_every_n_steps=1"
    places = ["--config-dir", str(folder / "conf"), f"hydra.sweep.dir={folder / 'runs'}"]
    assert not main(["launch", "-m", *places, *shared.split(), *words])
    return folder / "runs"


@pytest.fixture(scope="module")
def runs(tmp_path_factory):
    """The baseline comes first, so that the order does not choose the colours."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("dd_lightning.lab.report.page.write_figures", lambda *_: [])
        words = ["algorithm=data_parallel,auto", "network.rtt_ms=10,200"]
        return sweep(tmp_path_factory.mktemp("study"), *words)


@pytest.fixture(scope="module")
def page(runs):
    report_study(runs, runs_in(runs))
    return (runs / "study.html").read_text()


def legend_of(figure):
    (legend,) = figure.legends
    return dict(zip((text.get_text() for text in legend.texts), legend.legend_handles, strict=True))


@pytest.mark.parametrize("draw", [draw_measures, draw_curves, draw_set_curves, draw_pareto])
def test_a_method_has_its_name_and_colour_in_every_figure(runs, draw):
    legend = legend_of(draw(read_study(runs_in(runs))))
    assert {name: legend[name].get_color() for name in COLOURS} == COLOURS
    assert set(legend) <= {*COLOURS, "10 ms", "200 ms", "Pareto front"}


def test_the_latency_has_the_dashes_and_the_time_is_called_simulated(runs):
    figure = draw_curves(read_study(runs_in(runs), {"curves": ["seconds"]}))
    looks = {line.get_label(): (line.get_color(), line.get_ls()) for line in figure.axes[0].lines}
    assert looks == {
        f"{method}, rtt_ms={rtt_ms}": (colour, dashes)
        for method, colour in COLOURS.items()
        for rtt_ms, dashes in ((10, "-"), (200, "--"))
    }
    assert figure.axes[0].get_xlabel() == "simulated time (s)"


def test_methods_along_the_axis_keep_their_colours(runs):
    (axes, _) = draw_measures(read_study(runs_in(runs), {"x": "algorithm"})).axes
    names = [label.get_text().replace("\n", " ") for label in axes.get_xticklabels()]
    marks = [line for line in axes.lines if line.get_ls() == "None"]
    assert {(names[mark.get_xdata()[0]], mark.get_color()) for mark in marks} == {*COLOURS.items()}


def test_a_label_leaves_out_what_only_goes_with_another_setting(tmp_path):
    sweep(tmp_path, "network.rtt_ms=10")  # This command does not name its algorithm.
    runs = sweep(tmp_path, "algorithm=data_parallel", "evaluate.points=4", "trainer.max_steps=24")
    assert list(legend_of(draw_curves(read_study(runs_in(runs))))) == [*COLOURS]


def test_the_files_have_plain_colours_and_only_the_page_has_variables(runs, page):
    for file in (runs / "figures").glob("*.svg"):
        styles = " ".join(node.get("style", "") for node in ElementTree.parse(file).iter())
        assert style.BLUE.lower() in styles and "var(" not in file.read_text()
    assert "var(--0072B2)" in style.for_page((runs / "figures/study.svg").read_text())


@pytest.mark.parametrize(
    ("measure", "value", "shown"),
    [
        ("tokens", 2304, "2.30"),
        ("tokens", 2_304_000, "2304"),
        ("bytes", 2**20 * 0.0412, "0.0412"),
        ("training_seconds", 0.034, "0.034"),
        ("training_seconds", 48, "48.0"),
    ],
)
def test_small_numbers_keep_their_digits(measure, value, shown):
    assert cell(measure, Spread.of([value]), 1) == shown


def test_a_short_run_has_curves_for_training_and_for_each_set():
    config = habits.configured("trainer.max_steps=96")
    config.task.module._target_ = f"{__name__}.OnTwoSets"
    config.task.data._target_ = f"{__name__}.TwoSets"
    series = read_results(launch(config, "run")).series
    assert len(series.evaluated) >= 8 and len(series.train_losses["0"]) >= 8
    lines = draw_set_losses(series).axes[0].lines
    assert [len(line.get_xdata()) for line in lines] == [len(series.evaluated)] * 2
    assert draw_loss(series, against_tokens=False).axes[0].get_xlabel() == "simulated time (s)"
    assert draw_loss(series, against_tokens=True).axes[0].child_axes[0].get_xlabel() == "steps"


def test_evaluate_gives_an_own_datamodule_other_arguments(runs, capsys):
    assert main(["evaluate", str(runs / "2"), "task.data.far=0", "--json"]) == 0
    first, second = json.loads(capsys.readouterr().out)["validation"].values()
    assert first == second == pytest.approx(read_results(runs / "2").series.evaluated[-1].loss)
