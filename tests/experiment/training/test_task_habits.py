"""Habits of tasks that were written for a plain Trainer, which judges the results."""

import copy
import gc
import json
import pickle

import lightning.pytorch as pl
import pytest
import torch
from omegaconf import OmegaConf
from torch.utils.data import DataLoader

from dd_lightning.cli import main
from dd_lightning.errors import SettingError
from dd_lightning.experiment.training.task import task_validation
from dd_lightning.experiment.training.trained import Trained
from dd_lightning.lab.api import RunFailed, compose, launch, load_results
from dd_lightning.records import read_tape
from tests.lab.report.test_fair_studies import read

pytestmark = [pytest.mark.integration, pytest.mark.virtual]
SAMPLES = torch.linspace(0, 1, 48)[:, None]


class Line(pl.LightningModule):
    def __init__(self, lazy=False):
        super().__init__()
        first = torch.nn.LazyLinear(4) if lazy else torch.nn.Linear(1, 4)
        self.net = torch.nn.Sequential(first, torch.nn.Linear(4, 1))

    def training_step(self, batch, _):
        return (self.net(batch) - batch).pow(2).mean()

    def validation_step(self, batch, index):
        self.log("val_loss", self.training_step(batch, index))

    def configure_optimizers(self):
        assert self.trainer.estimated_stepping_batches > 0
        return torch.optim.SGD(self.parameters(), 0.01)


class Probe(pl.Callback):
    def on_validation_epoch_end(self, trainer, module):
        module.log("probe", 1.0)


class ReliesOnFit(Line):
    scale = 1.0

    def configure_callbacks(self):
        return Probe()

    def on_fit_start(self):
        self.scale = 3.0

    def validation_step(self, batch, _):
        with torch.enable_grad():
            inputs = batch.clone().requires_grad_()
            (slope,) = torch.autograd.grad(inputs.pow(2).sum(), inputs)
        self.logger.log_metrics({"slope": 0.0})
        self.log("val_loss", self.scale * slope.mean() - self.trainer.datamodule.mean)
        self.log("warm_up", self.global_step / self.trainer.max_steps + self.current_epoch)
        self.log("rate", self.trainer.optimizers[0].param_groups[0]["lr"])


class Points(pl.LightningDataModule):
    mean = 0.0

    def setup(self, stage):
        if stage == "fit":
            self.mean = SAMPLES.mean()

    def train_dataloader(self):
        return DataLoader(SAMPLES, 4, shuffle=True)

    def val_dataloader(self):
        return DataLoader(SAMPLES, 16)


class OnlyValidation(Points):
    def setup(self, stage):
        if stage == "fit":
            raise FileNotFoundError("train.bin")


class Stream(Points):
    def train_dataloader(self):
        return iter(SAMPLES.split(4))


class Tars(Points):
    def train_dataloader(self):
        import webdataset

        shards = webdataset.WebDataset("{0..1}.tar", shardshuffle=False)
        samples = shards.map(lambda sample: SAMPLES[int(sample["cls"])])
        return webdataset.WebLoader(samples, batch_size=4)


class Buckets(Points):
    def train_dataloader(self):
        return DataLoader(SAMPLES, batch_sampler=[])


@pytest.fixture(autouse=True)
def without_figures(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("dd_lightning.lab.report.page.write_figures", lambda *_: [])


def configured(words="", module="Line", data="Points", **arguments):
    config = compose("mode=simulate", "learners=2", "trainer.log_every_n_steps=1", *words.split())
    config.task = {
        "module": {"_target_": f"{__name__}.{module}", **arguments},
        "data": {"_target_": f"{__name__}.{data}"},
    }
    return config


def evaluated(config):
    values = OmegaConf.to_container(config)
    return task_validation(values).metrics()


def warnings_of(run):
    rows = read_tape(run / "tape.jsonl")
    return " ".join(row["text"] for row in rows if row["event"] == "warning")


def test_the_evaluator_logs_what_the_last_validation_of_a_plain_fit_does():
    settings = {"max_epochs": 2, "max_steps": 24, "inference_mode": False}
    settings["log_every_n_steps"] = 1
    plain = pl.Trainer(accelerator="cpu", logger=pl.loggers.CSVLogger("."), **settings)
    plain.fit(ReliesOnFit(), Points())
    expected = {name: value.item() for name, value in plain.callback_metrics.items()}
    words = " ".join(f"++trainer.{name}={value}" for name, value in settings.items())
    words += " trainer.limit_val_batches=1"  # which shortens only the learners' own validation
    assert evaluated(configured(words, "ReliesOnFit")) == pytest.approx(expected)


def test_the_evaluator_needs_no_training_data(caplog):
    assert evaluated(configured(data="OnlyValidation")) == evaluated(configured())
    assert "train.bin" in caplog.text


@pytest.mark.parametrize(
    ("words", "steps"),
    [
        ("learner.data=shard +trainer.use_distributed_sampler=false", 18),
        ("algorithm=data_parallel learners=3 trainer.accumulate_grad_batches=3", 6),
    ],
)
def test_a_length_in_epochs_is_that_many_passes_over_the_data(words, steps):
    run = launch(configured(f"trainer.max_epochs=3 trainer.max_steps=-1 {words}"), "run")
    assert OmegaConf.load(run / "config.yaml").trainer.max_steps == steps
    assert load_results(run).runs.tokens.item() == 3 * len(SAMPLES)
    assert not warnings_of(run)


def test_the_default_steps_never_cut_epochs_short():
    config = configured("algorithm=data_parallel budget.tokens=16 trainer.max_epochs=500")
    assert OmegaConf.load(launch(config, "run") / "config.yaml").trainer.max_steps == 3000
    config = configured()
    config.trainer.max_epochs = 500  # as from a file, which may have given the steps too
    with pytest.raises(SettingError, match="to train all 3000 steps"):
        launch(config, "other")


def test_the_epochs_of_a_stream_cannot_be_counted():
    with pytest.raises(SettingError, match="has no length"):
        launch(configured("trainer.max_epochs=3 trainer.max_steps=-1", data="Stream"), "run")


def test_what_makes_a_comparison_unfair_is_named_above_the_table(tmp_path):
    average = "+trainer.callbacks.ema._target_=lightning.pytorch.callbacks.WeightAveraging"
    steps = "trainer.max_steps=1000"
    runs = {
        "averaged": configured(f"trainer.max_epochs=2 {steps} {average}"),
        "lazy": configured("trainer.max_epochs=2", lazy=True),
        "cut": configured(
            f"trainer.max_epochs=500 {steps} algorithm=data_parallel budget.tokens=16"
        ),
    }
    said = {name: warnings_of(launch(config, f"runs/{name}")) for name, config in runs.items()}
    assert "Set trainer.max_steps=12." in said["averaged"]
    assert "Set trainer.max_steps=3000." in said["cut"]
    _, _, report = read(tmp_path / "runs")
    for note in ("max_steps disagree", "weight averaging", "lazy layers began"):
        assert note in report


@pytest.mark.filterwarnings("ignore:unclosed file.*tar:ResourceWarning")  # webdataset's own
def test_members_divide_a_web_loader_as_learners_do():
    webdataset = pytest.importorskip("webdataset")
    for shard in range(2):
        with webdataset.TarWriter(f"{shard}.tar") as writer:
            for index in range(shard, 16, 2):
                writer.write({"__key__": str(index), "cls": index})
    words = "algorithm=data_parallel learner.data=shard trainer.max_epochs=1"
    run = launch(configured(words, data="Tars"), "run")
    gc.collect()  # or the files that webdataset has left open would be reported in a later test
    assert load_results(run).runs.tokens.item() == 16
    assert not warnings_of(run)


def test_a_task_without_a_name_can_be_evaluated(capsys):
    run = launch(configured("algorithm=data_parallel trainer.max_steps=2"), "run")
    capsys.readouterr()
    assert main(["evaluate", "run", "--json"]) == 0
    loss = json.loads(capsys.readouterr().out)["validation"]["val_loss"]
    assert loss == pytest.approx(load_results(run).runs.validation_loss.item())


def test_a_failed_run_names_the_learners_error():
    with pytest.raises(RunFailed, match="draws no sample"):
        launch(configured("trainer.max_steps=12", data="Buckets"), "run")


class ResetsInSetup(Line):
    def setup(self, stage):
        self.losses = []
        self.copies = [copy.deepcopy(self.net)]

    def validation_step(self, batch, _):
        self.losses.append((self.copies[0](batch) - batch).pow(2).mean())

    def on_validation_epoch_end(self):
        self.log("val_loss", torch.stack(self.losses).mean())


class SwitchesToTraining(Line):
    def on_fit_start(self):
        self.train()

    def validation_step(self, batch, index):
        self.log("val_loss", self.training_step(batch, index) + self.training)


class FoldsForInference(Line):
    def train(self, mode=True):
        self.folded = self.net[1].weight.detach() @ self.net[0].weight.detach()
        return super().train(mode)

    def validation_step(self, batch, _):
        self.log("val_loss", (batch @ self.folded).mean())


class AveragesDuringFit(Line):
    averages = ()

    def on_fit_start(self):
        self.averages = [torch.optim.swa_utils.AveragedModel(self.net)]

    def validation_step(self, batch, _):
        self.log("val_loss", [*self.averages, self.net][0](batch).mean())


class UndoesInTeardown(Line):
    def setup(self, stage):
        self.halving = self.net.register_forward_pre_hook(lambda _, inputs: inputs[0] / 2)

    def teardown(self, stage):
        self.halving.remove()


class Rollouts(Points):
    def val_dataloader(self):
        return DataLoader(self.trainer.lightning_module.net(SAMPLES).detach(), 16)


class ByStage(Points):
    def setup(self, stage):
        self.batches = iter(SAMPLES[: 8 if stage == "fit" else None].split(8))

    def val_dataloader(self):
        pickle.dumps([value for value in vars(self).values() if callable(value)])  # as spawn does
        return self.batches


class SplitsAtRandom(Points):
    def __init__(self):
        super().__init__()
        self.generator = torch.Generator().manual_seed(0)

    def setup(self, stage):
        order = torch.randperm(len(SAMPLES), generator=self.generator)
        self.held_out = SAMPLES[order][torch.randperm(len(SAMPLES))[:8]]

    def val_dataloader(self):
        return DataLoader(self.held_out, 8)


class OnlyFit(Points):
    def setup(self, stage):
        assert stage == "fit"


@pytest.mark.parametrize(
    ("module", "data"),
    [
        (ResetsInSetup, Points),
        (SwitchesToTraining, Points),
        (FoldsForInference, Points),
        (AveragesDuringFit, Points),
        (UndoesInTeardown, Points),
        (Line, Rollouts),
        (Line, ByStage),
        (Line, SplitsAtRandom),
    ],
)
def test_every_evaluation_gives_what_a_plain_validate_does(module, data):
    config = configured(module=module.__name__, data=data.__name__)
    validation = task_validation(OmegaConf.to_container(config))
    for value in (0.1, 0.5, 0.2):

        def load(model, value=value):
            for parameter in model.parameters():
                parameter.data.fill_(value)

        found = validation.metrics(load)
        pl.seed_everything(config.seed)
        model = module()
        load(model)
        plain = pl.Trainer(accelerator="cpu", logger=False)
        assert [found] == plain.validate(model, datamodule=data())


def test_a_task_may_know_only_the_stage_fit():
    assert evaluated(configured(data="OnlyFit")) == evaluated(configured())


class WritesToTensorBoard(Line):
    def __init__(self, size=1):
        super().__init__()
        self.save_hyperparameters()
        self.register_buffer("cache", torch.zeros(2), persistent=False)

    def on_train_batch_start(self, batch, index):
        self.cache = torch.zeros(2 + self.global_rank)
        if self.logger:
            self.logger.experiment.add_scalar("index", index)


class OtherSize(Points):
    def __init__(self, size=2):
        super().__init__()
        self.save_hyperparameters()


@pytest.mark.parametrize("algorithm", ["auto", "data_parallel"])
def test_a_task_without_the_csv_logger_trains_as_under_0_7_0(algorithm):
    words = f"algorithm={algorithm} trainer.max_steps=12"
    config = configured(words, "WritesToTensorBoard", "OtherSize")
    config.logger = {}
    assert load_results(launch(config, "run")).runs.tokens.item() > 0


class HasTeacher(Line):
    def on_fit_start(self):
        self.teacher = copy.deepcopy(self.net)

    def validation_step(self, batch, _):
        self.log("val_loss", (self.net(batch) - self.teacher(batch)).mean())


def test_a_teacher_keeps_the_first_weights(caplog):
    values = OmegaConf.to_container(configured(module="HasTeacher"))
    found = task_validation(values).metrics(lambda module: module.net[1].bias.data.add_(2))
    assert found == pytest.approx({"val_loss": 2})
    assert "keeps the first weights" in caplog.text


class HasExtraState(Line):
    scale = 1.0

    def get_extra_state(self):
        return self.scale

    def set_extra_state(self, scale):
        self.scale = scale

    def validation_step(self, batch, _):
        self.log("val_loss", self.scale)


@pytest.mark.parametrize("scale", [3.0, torch.tensor(3.0)])
def test_a_trained_module_is_validated_with_its_extra_state(scale, tmp_path):
    module = HasExtraState()
    module.scale = scale
    values = OmegaConf.to_container(configured(module="HasExtraState"))
    assert Trained(module, tmp_path, values).validate() == {"val_loss": 3}
