"""What a script does to its model at the end, and parameters that model or optimizer lacks."""

from __future__ import annotations

import functools
import threading
import time

import lightning.pytorch as pl
import pytest
import torch
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn

from dd_lightning.commands import export
from dd_lightning.learner.learner import Learner
from dd_lightning.learner.strategy import DecoupledDiLoCoStrategy
from dd_lightning.protocol.config import SyncerConfig
from tests.socket_run import run_over_sockets
from tests.support import stateful as s
from tests.trainers import QUIET, WAIT_S, Regression, loader, values

pytestmark = [pytest.mark.integration, pytest.mark.patient]
NOT_UPLOADED = "changed after this learner's last"


def alone(folder, learner, **algorithm):
    """A run of one learner, whose weights become the global ones at steps 4, 8 and so on."""
    usual = {"preset": "diloco", "fragments": 1, "sync_every": 4}
    usual["outer"] = {"lr": 1.0, "momentum": 0.0}
    config = SyncerConfig.load({"algorithm": usual | algorithm, "learners": 1})
    return s.Result(folder, [], run_over_sockets(folder, config, learner))


def fill(module):
    for parameter in module.parameters():
        parameter.data.fill_(100.0)


class Manual(Regression):
    def __init__(self):
        super().__init__()
        self.automatic_optimization = False

    def training_step(self, batch, batch_idx):
        self.optimizers().zero_grad()
        self.manual_backward(super().training_step(batch, batch_idx))
        self.optimizers().step()

    def validation_step(self, batch, batch_idx):
        pass


def fit(folder, module, *callbacks):
    """One epoch of 10 steps, or more; the export, and the weights after each step."""
    seen = []
    note = pl.callbacks.LambdaCallback(on_train_batch_end=lambda *_: seen.append(values(module)))

    def learner(address):
        strategy = DecoupledDiLoCoStrategy(address, learner="0")
        trainer = pl.Trainer(**QUIET, strategy=strategy, max_steps=20, callbacks=[note, *callbacks])
        trainer.fit(module, loader(rows=40), loader(rows=4))

    result = alone(folder, learner)
    return result, seen


@pytest.mark.parametrize("kind", [Regression, Manual])
@pytest.mark.parametrize("hook", ["on_validation_end", "on_train_epoch_end"])
def test_weights_that_an_early_stop_restores_are_not_uploaded(tmp_path, hook, kind):
    def restore_best(trainer, module):
        trainer.should_stop = True
        fill(module)

    result, seen = fit(tmp_path, kind(), pl.callbacks.LambdaCallback(**{hook: restore_best}))
    torch.testing.assert_close(result.export("--merged")[0], seen[7])
    assert all((tensor == 100).all() for tensor in result.export()[0].values())
    assert len(seen) == 10
    (ledger,) = [row for row in result.tape if row["event"] == "ledger"]
    (account,) = ledger["fragments"]
    assert account["merged"] == 8 * 4 and account["lost"] == account["processed"] - 8 * 4


@pytest.mark.parametrize("kind", [Regression, Manual])
def test_weights_that_are_swapped_back_before_an_early_stop_are_uploaded(tmp_path, caplog, kind):
    class Average(pl.Callback):
        def on_validation_start(self, trainer, module):
            self.trained = values(module)
            fill(module)

        def on_validation_end(self, trainer, module):
            module.load_state_dict(self.trained)
            trainer.should_stop = True

    result, seen = fit(tmp_path, kind(), Average())
    torch.testing.assert_close(result.export()[0], seen[9])
    assert NOT_UPLOADED not in caplog.text


@pytest.mark.parametrize("hook", ["on_train_end", "on_fit_end"])
def test_the_export_is_the_model_that_fit_leaves(tmp_path, caplog, hook):
    def calibrate(*_):
        module.threshold.fill_(7.0)
        module.register_buffer("classes", torch.arange(3))

    module = Regression()
    module.register_buffer("threshold", torch.tensor(0.0))
    result, seen = fit(tmp_path, module, pl.callbacks.LambdaCallback(**{hook: calibrate}))
    torch.testing.assert_close(result.export()[0], module.state_dict(), atol=0, rtol=0)
    torch.testing.assert_close(result.export("--merged")[0], seen[-1])
    assert NOT_UPLOADED not in caplog.text


def test_a_result_that_is_cut_off_or_damaged_is_refused(tmp_path):
    swap = pl.callbacks.LambdaCallback(on_train_end=lambda _, module: fill(module))
    result, seen = fit(tmp_path, Regression(), swap)
    file = tmp_path / "syncer" / "result"
    whole = file.read_bytes()
    for bad in (whole[:-20], whole[:-20] + b"x" + whole[-19:], whole.partition(b"\n")[0]):
        file.write_bytes(bad)
        with pytest.raises(ValueError, match="--merged"):
            result.export()
    torch.testing.assert_close(result.export("--merged")[0], seen[-1])


def test_a_model_that_loses_tensors_at_the_end_is_not_exported(tmp_path, caplog):
    module = Regression()
    module.register_buffer("threshold", torch.tensor(0.0))
    remove = pl.callbacks.LambdaCallback(on_train_end=lambda *_: delattr(module, "threshold"))
    result, seen = fit(tmp_path, module, remove)
    torch.testing.assert_close(result.export()[0], seen[-1])
    assert f" threshold {NOT_UPLOADED}" in caplog.text


@pytest.mark.parametrize("first", ["long", "short"])
@pytest.mark.parametrize("changes", [("long", "short"), ("short",)])
def test_the_learner_that_has_trained_most_gives_the_model(tmp_path, capsys, first, changes):
    modules = {"long": Regression(), "short": Regression()}
    together = threading.Barrier(2)
    has_ended = threading.Event()
    after_end = []

    def learner(name, address):
        steps = []

        def step(trainer, *_):
            steps.append(None)
            if len(steps) == 1:
                together.wait(WAIT_S)
            if name != first and has_ended.wait(0.02):
                time.sleep(0.02)
                after_end.append(None)  # the first learner's merge may overwrite all earlier steps
            trainer.should_stop = len(steps) >= 9 if name == first else len(after_end) >= 12

        def swap(_, module):
            if name in changes:
                module.net[0].bias.data.fill_(len(steps))

        hooks = pl.callbacks.LambdaCallback(on_train_batch_end=step, on_train_end=swap)
        tokens = 10_000 if name == "long" else 1
        strategy = DecoupledDiLoCoStrategy(address, name, data="seed", tokens=lambda _: tokens)
        trainer = pl.Trainer(**QUIET, strategy=strategy, max_steps=900, callbacks=[hooks])
        trainer.fit(modules[name], loader(rows=4000, shuffle=True), loader(rows=4))
        has_ended.set()

    # The first learner has only one round. Under a quorum of 1, it may be late for that.
    algorithm = {"fragments": 1, "sync_every": 6, "quorum": 2}
    config = SyncerConfig.load({"algorithm": algorithm, "learners": 2})
    learners = [functools.partial(learner, name) for name in modules]
    result = s.Result(tmp_path, [], run_over_sockets(tmp_path, config, *learners))
    expected = values(modules["long"]) if "long" in changes else result.export("--merged")[0]
    torch.testing.assert_close(result.export()[0], expected, atol=0, rtol=0)
    export.main([str(tmp_path), "--format", "state_dict"])
    assert ("at learner long," in capsys.readouterr().out) == ("long" in changes)


def loop(folder, before_end, after_step=lambda model: None, **algorithm):
    model, seen, learners = s.model_of([s.Part]), [], []

    def learner(address):
        optimizer = s.sgd(model)
        with Learner(model, optimizer, syncer=address, learner="0") as one:

            def step():
                one.step()
                after_step(model)
                seen.append(values(model))

            s.train(model, optimizer, 10, 0, step)
            before_end(model)
        learners.append(one)

    return alone(folder, learner, **algorithm), seen, learners[0]


def test_weights_that_a_loop_loads_within_the_block_are_exported_and_not_merged(tmp_path):
    result, seen, learner = loop(tmp_path, fill)
    torch.testing.assert_close(result.export()[0], values(learner.model), atol=0, rtol=0)
    torch.testing.assert_close(result.export("--merged")[0], seen[7])
    with pytest.raises(ValueError, match="no copy of the global ones"):
        learner.load_global()


def test_the_global_weights_can_be_loaded_then_if_a_codec_has_kept_them(tmp_path):
    result, _, learner = loop(tmp_path, fill, codec="int8")
    learner.load_global()
    merged = result.export("--merged")[0]
    torch.testing.assert_close(values(learner.model), merged, atol=0.01, rtol=0)


def test_a_constraint_after_every_step_and_a_cast_are_no_replacement(tmp_path):
    def halve(model):
        model[0].net.weight.data.mul_(0.5)

    result, seen, _ = loop(tmp_path, lambda model: model.double(), halve)
    torch.testing.assert_close(result.export()[0], seen[9])


def test_an_average_that_is_swapped_in_after_the_last_merge_is_exported(tmp_path):
    model = s.model_of([s.Part])

    def learner(address):
        optimizer = s.sgd(model)
        with Learner(model, optimizer, syncer=address, learner="0") as one:
            s.train(model, optimizer, 10, 0, one.step)
            one.load_global()
            fill(model)

    torch.testing.assert_close(alone(tmp_path, learner).export()[0], values(model))


class Averaged(s.Part):
    """Torch's own EMA leaves `requires_grad` on."""

    def build(self, seed):
        self.ema = AveragedModel(self.net, multi_avg_fn=get_ema_multi_avg_fn(0.5))

    def after_step(self, step):
        self.ema.update_parameters(self.net)


@pytest.mark.parametrize("is_in_optimizer", [False, True])
def test_an_averaged_model_gets_no_outer_step(tmp_path, is_in_optimizer):
    model = s.model_of([Averaged])

    def learner(address):
        optimizer = s.sgd(model if is_in_optimizer else model[0].net)
        with Learner(model, optimizer, syncer=address, learner="0") as one:
            s.train(model, optimizer, 3, 0, one.step)

    result = alone(tmp_path, learner, outer={"lr": 3.0, "momentum": 0.0})
    (got, warned), own, name = result.export(), values(model), "0.ema.module.bias"
    assert result.fates[name] == "averaged" and name in result.said and not warned
    torch.testing.assert_close(got[name], own[name])  # biases begin at zero
    torch.testing.assert_close(got["0.net.bias"], 3 * own["0.net.bias"])


@pytest.mark.parametrize("is_in_model", [False, True])
def test_a_trained_parameter_outside_the_model_is_refused(tmp_path, is_in_model):
    model, centres = s.model_of([s.Part]), torch.nn.Parameter(torch.ones(7, 3))
    optimizer = torch.optim.SGD([*model.parameters(), centres], lr=0.02)
    if is_in_model:
        model.centres = centres

    def learner(address):
        with Learner(model, optimizer, syncer=address, learner="0") as one:
            s.train(model, optimizer, 2, 0, one.step)

    if is_in_model:
        assert "centres" in alone(tmp_path, learner).export()[0]
    else:
        with pytest.raises(ValueError, match=r"not in the model \(shapes: \[7, 3\]\)"):
            learner("tcp://127.0.0.1:1")


@pytest.mark.parametrize("is_stepped", [False, True])
def test_a_loop_that_never_steps_the_learners_optimizer_fails(tmp_path, caplog, is_stepped):
    model = s.model_of([s.Part])
    given, other = s.sgd(model), s.sgd(model)

    def learner(address):
        with Learner(model, given, syncer=address, learner="0") as one:
            s.train(model, given if is_stepped else other, 3, 0, one.step)
            one.step()  # a last micro-batch

    if is_stepped:
        alone(tmp_path, learner)
        assert "none of its training is merged" not in caplog.text
    else:
        with pytest.raises(RuntimeError, match="a wrapper such as SAM"):
            alone(tmp_path, learner)


class RandomFeatures(s.Part):
    def build(self, seed):
        self.register_buffer("features", s.random(seed, 3, 2), persistent=False)
        self.register_buffer("positions", torch.arange(4), persistent=False)
        self.register_buffer("cache", torch.ones(seed + 1), persistent=False)
        dtype = [torch.float32, torch.bfloat16][seed]
        self.register_buffer("angles", torch.arange(999).cos().to(dtype), persistent=False)
        mask = torch.full((8, 8), torch.finfo(dtype).min, dtype=dtype).triu(1)
        self.register_buffer("mask", mask, persistent=False)


class LateFeatures(s.Part):
    def build(self, seed):
        self.seed = seed
        self.register_buffer("features", None, persistent=False)

    def forward(self, inputs):
        if self.features is None:
            self.features = s.random(self.seed, 3, 2)
        self.register_buffer("last_batch", inputs.detach().clone(), persistent=False)
        return super().forward(inputs)


@pytest.mark.parametrize("part", [RandomFeatures, LateFeatures])
def test_a_learner_with_other_unsent_buffers_is_refused(tmp_path, part):
    with pytest.raises(ValueError, match=r"not sent \(0.features\)"):
        s.run(tmp_path, [s.model_of([part], seed) for seed in (0, 1)])


@pytest.mark.parametrize(("seeds", "local"), [((0, 0), ""), ((0, 1), "feat")])
def test_unsaved_buffers_may_be_local_or_rounded_otherwise(tmp_path, seeds, local):
    models = [s.model_of([RandomFeatures], seed) for seed in seeds]
    run = s.run(tmp_path, models, local_tensors=local)
    assert [learner.own_steps for learner in run.learners] == [s.STEPS] * 2
