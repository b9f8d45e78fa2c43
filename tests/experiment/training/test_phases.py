"""Phases change what every step trains on. The judge is what the module sees at each step."""

from collections import Counter

import lightning.pytorch as pl
import numpy as np
import pytest

from dd_lightning.cli import main
from dd_lightning.errors import SettingError
from dd_lightning.experiment.settings.phases import phases_of
from dd_lightning.lab.api import compose, launch
from dd_lightning.lab.report.figures import draw_loss, mark_phases
from dd_lightning.records.running_summary import read_results
from dd_lightning.syncer.opening import open_run
from tests.experiment.training.test_task_habits import without_figures  # noqa: F401
from tests.support import constant_task

pytestmark = [pytest.mark.integration, pytest.mark.virtual]
SEEN = []  # of all learners: the run's step, the rate, and the batch's token ids
FIRST_BOOK = 100  # the ids of `web` are below this one
COMMON = (
    "task=causal_lm mode=simulate learners=2 evaluate.points=0 task.data.validation=held.bin "
    "task.data.sequence_length=8 task.data.batch_size=4 task.data.validation_samples=4 "
    "+task.module.config={num_hidden_layers:1} task.module.optimizer.warmup_steps=2 "
    "task.module.optimizer.lr=1e-3 trainer.max_steps=24 "
    "task.data.train=[{path:web.bin,weight:3},{path:books.bin,weight:1}] "
    f"trainer.callbacks=[{{_target_:{__name__}.Spy}}]"
).split()
BOOKS = "task.data.train=[{path:web.bin,weight:1},{path:books.bin,weight:3}]"
ANNEALING = (BOOKS, "task.module.optimizer.schedule=linear", "task.data.batch_size=8")


class Spy(pl.Callback):
    def on_train_batch_start(self, trainer, module, batch, _):
        if getattr(trainer.strategy, "is_idle", False):
            return
        step = getattr(trainer.strategy, "schedule_step", trainer.global_step)
        SEEN.append((step, trainer.optimizers[0].param_groups[0]["lr"], batch["input_ids"]))


@pytest.fixture(autouse=True)
def corpora(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    rng = np.random.default_rng(0)
    for name, first in (("web", 1), ("books", FIRST_BOOK), ("held", 1)):
        rng.integers(first, first + 99, 200_000, dtype=np.uint16).tofile(f"{name}.bin")


def train(folder, *words):
    SEEN.clear()
    launch(compose(*COMMON, *words), folder)
    return list(SEEN)


def phase(begin, *changes):
    return [f"phases.anneal.{word}" for word in (begin, *changes)]


def recipe(seen):
    """Return for each step its rate, the shape of its batches, and their share of books."""
    steps = {}
    for step, rate, ids in seen:
        books = (ids[:, 0] >= FIRST_BOOK).float().mean().item()
        steps.setdefault(step, set()).add((round(rate, 12), tuple(ids.shape), books))
    assert all(len(of_learners) == 1 for of_learners in steps.values()), steps
    return {step: of_learners.pop() for step, of_learners in steps.items()}


@pytest.mark.parametrize("algorithm", ["auto", "data_parallel"])
def test_a_phase_changes_mixture_rate_and_shape_at_its_step_and_repeats_nothing(algorithm):
    changes = phase("at_tokens=768", *ANNEALING, "task.data.sequence_length=16")  # of 12 steps
    seen = train("run", f"algorithm={algorithm}", *changes)
    rates, shapes, books = zip(*recipe(seen).values(), strict=True)
    assert shapes == ((4, 8),) * 12 + ((8, 16),) * 12
    assert books == (0.25,) * 12 + (0.75,) * 12
    cosine = 1e-3 * (0.1 + 0.45 * (1 + np.cos(np.pi * 10 / 22)))
    assert rates[12:] == pytest.approx(cosine * np.linspace(1, 0.1, 13)[:-1])
    pieces = Counter(tuple(piece.tolist()) for *_, ids in seen for piece in ids.reshape(-1, 8))
    assert max(pieces.values()) == 1


def test_a_resume_trains_as_the_configured_phase_and_its_config_repeats_it(tmp_path):
    configured = recipe(train("configured", *phase("at_step=12", *ANNEALING)))
    train("trunk", "checkpoint.keep_at_steps=[12]")
    assert main(["rollback", "trunk", "--to-step", "12", "--into", "branch"]) == 0
    resumed = recipe(train("branch", "launcher.resume=last", *ANNEALING))
    assert resumed == {step: configured[step] for step in range(12, 24)}

    SEEN.clear()
    stored = ["--config-path", str(tmp_path / "branch"), "--config-name", "config"]
    main(["launch", *stored, "hydra.run.dir=again"])
    assert recipe(SEEN) == configured


def test_a_short_cool_down_begins_at_the_rate_that_the_run_had_and_can_be_repeated(tmp_path):
    trunk = recipe(train("trunk", "checkpoint.keep_at_steps=[16]"))
    assert main(["rollback", "trunk", "--to-step", "16", "--into", "branch"]) == 0
    wsd = ("task.module.optimizer.schedule=wsd", "task.module.optimizer.decay_share=0.2")
    branch = recipe(train("branch", "launcher.resume=last", "trainer.max_steps=20", *wsd))
    rates = [rate for rate, *_ in branch.values()]
    assert rates == pytest.approx(trunk[16][0] * np.linspace(1, 0.1, 5)[:-1])

    SEEN.clear()
    stored = ["--config-path", str(tmp_path / "branch"), "--config-name", "config"]
    main(["launch", *stored, "hydra.run.dir=again"])
    assert recipe(SEEN) == {step: trunk[step] for step in range(16)} | branch


@pytest.mark.parametrize("algorithm", ["auto", "data_parallel"])
def test_the_first_step_of_a_phase_accumulates_all_its_batches(tmp_path, algorithm):
    changes = phase("at_step=5", "trainer.accumulate_grad_batches=3")
    changes += ["phases.last.at_step=8", "phases.last.trainer.accumulate_grad_batches=4"]
    constant_task.simulate(tmp_path, f"algorithm={algorithm}", "trainer.max_steps=12", *changes)
    batches = Counter(step for step, *_ in constant_task.STEPS)
    assert [batches[step] / 2 for step in range(12)] == [1] * 5 + [3] * 3 + [4] * 4


def test_a_resume_says_that_a_phase_overrules_a_repeated_setting(tmp_path, capsys):
    constant_task.simulate(tmp_path, "trainer.max_steps=8", *phase("at_step=4", "task.data.path=1"))
    words = "launcher.resume=last trainer.max_steps=12 task.data.path=0 task.data.batch_size=4"
    constant_task.simulate(tmp_path, *words.split())
    assert {batch[0].item() for *_, batch in constant_task.STEPS} == {1.0}
    said = capsys.readouterr().err
    assert "phases.anneal has changed task.data.path" in said and "task.data.batch_size" not in said


def test_tokens_per_parameter_needs_a_new_batch_to_begin_at_tokens():
    with pytest.raises(SettingError, match=r"phases\.anneal\.at_step.*at_tokens"):
        train("run", "tokens_per_parameter=0.02", *phase("at_step=4", "task.data.batch_size=8"))


@pytest.mark.filterwarnings("ignore:You're resuming from a checkpoint that ended before")
@pytest.mark.parametrize("algorithm", ["auto", "data_parallel"])
def test_your_own_task_follows_its_phases_through_a_restart(tmp_path, algorithm):
    changes = phase(
        "at_step=20", "task.module.lr=0.001", "task.data.path=1", "task.data.batch_size=2"
    )
    kill = "chaos=kill_learner chaos.at_step=30 chaos.min_left_s=0 simulate.restart_s=0.2"
    words = f"algorithm={algorithm} trainer.max_steps=60 checkpoint.every_s=0.4 {kill}"
    constant_task.simulate(tmp_path, *words.split(), *changes)
    seen = {
        (step >= 20, round(rate, 9), *batch.tolist()) for step, rate, batch in constant_task.STEPS
    }
    assert seen == {(False, 0.003, 0.0, 0.0, 0.0, 0.0), (True, 0.001, 1.0, 1.0)}


def test_figures_mark_a_phase(tmp_path):
    words = ("trainer.max_steps=40", "evaluate.points=4", *phase("at_step=20", "task.data.path=1"))
    run = constant_task.simulate(tmp_path, *words)
    series = read_results(run).series
    (axes,) = draw_loss(series, against_tokens=False).axes
    mark_phases(axes, "seconds", series, phases_of(open_run(run).settings))
    assert axes.texts[-1].get_text() == "anneal"
    assert axes.lines[-1].get_xdata()[0] == pytest.approx(20 * 0.05, abs=0.1)


def test_a_learner_keeps_its_own_setting(tmp_path):
    own = "learner.overrides={1:{task:{data:{path:2}}}}"
    constant_task.simulate(
        tmp_path, "trainer.max_steps=8", own, *phase("at_step=4", "task.data.path=1")
    )
    assert {batch[0].item() for step, _, batch in constant_task.STEPS if step >= 4} == {1.0, 2.0}


@pytest.mark.parametrize(
    ("words", "said"),
    [
        (["task.data.batch_size=2"], "give at_step or at_tokens"),
        (["at_step=4"], "changes nothing"),
        (["at_step=24", "task.data.batch_size=2"], "below trainer.max_steps"),
        (["at_step=4", "task.data.batchsize=2"], "Did you mean .*batch_size"),
        (["at_step=4", "task.data.batch_size=0"], "phases.anneal: .*batch_size"),
        (["at_step=4", "task.data.sequence_length=99999"], "phases.anneal: .* positions"),
        (["at_step=4", "task.data.train=missing.bin"], "phases.anneal: .*missing.bin"),
        (["at_step=4", "task.module.optimizer.schedule=cosin"], "phases.anneal: .*schedule"),
    ],
)
def test_a_phase_that_cannot_be_is_refused_before_the_run(words, said):
    with pytest.raises(SettingError, match=said):
        train("run", *phase(*words))
    assert not SEEN
