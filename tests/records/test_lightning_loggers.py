"""Any logger of Lightning takes a whole run, from the syncer and then from the launcher."""

import csv

import pytest
from hydra import compose, initialize_config_module
from omegaconf import OmegaConf

from dd_lightning.errors import SettingError
from dd_lightning.records import summarize
from dd_lightning.records.lightning_logger import check_targets
from dd_lightning.records.loggers import check_loggers, close_logs, follow_tape
from tests.records.test_running_summary import append
from tests.tapes import small_tape

pytestmark = pytest.mark.unit
LOGGERS = "lightning.pytorch.loggers"


def log_in_two_starts(folder, settings, figures=()):
    events, loggers = small_tape(), check_loggers({"mine": settings})
    end = {"summary": summarize(events), "figures": figures}
    for part, last in ((events[:20], {}), (events[20:], end)):
        append(folder, part)
        (log,) = follow_tape(loggers, "run", folder, {"learners": 2}, 0.0, from_start=True)
        close_logs([log], 120.0, **last)
        assert not log.failure
    return log.key


def test_a_second_start_deletes_nothing_of_a_csv_logger(tmp_path):
    log_in_two_starts(tmp_path, {"_target_": f"{LOGGERS}.CSVLogger", "save_dir": str(tmp_path)})
    files = sorted(tmp_path.glob("lightning_logs/*/metrics.csv"))
    rows = [row for file in files for row in csv.DictReader(file.read_text().splitlines())]

    def curve(name):
        return [(int(row["step"]), float(row[name])) for row in rows if row.get(name)]

    assert curve("train_loss/learner 0") == [(30, 2.0), (80, 1.0)]
    assert [loss for _, loss in curve("validation_loss/validation")] == [5.5, 4.0, 3.25]
    assert curve("summary/rounds") == [(80, 3.0)]


def test_a_second_start_goes_on_with_the_same_run(tmp_path):
    pytest.importorskip("tensorboard")
    settings = {"_target_": f"{LOGGERS}.TensorBoardLogger", "save_dir": str(tmp_path)}
    assert log_in_two_starts(tmp_path, settings) == "0"
    assert [one.name for one in (tmp_path / "lightning_logs").iterdir()] == ["version_0"]


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")  # MLflow's own
def test_mlflow_has_one_finished_run_with_curves_settings_and_figures(tmp_path, monkeypatch):
    monkeypatch.setenv("MLFLOW_DISABLE_TELEMETRY", "true")
    monkeypatch.delenv("MLFLOW_TRACKING_URI", raising=False)
    monkeypatch.chdir(tmp_path)
    mlflow = pytest.importorskip("mlflow")
    with initialize_config_module("dd_lightning.conf", version_base="1.3"):
        settings = OmegaConf.to_object(compose("config", ["logger=mlflow"]).logger.mlflow)
    (figure := tmp_path / "loss.png").write_bytes(b"picture")
    key = log_in_two_starts(tmp_path, settings, [figure])
    client = mlflow.MlflowClient(settings["tracking_uri"])
    (run,) = client.search_runs([client.get_experiment_by_name("dd_lightning").experiment_id])
    assert (run.info.run_id, run.info.status) == (key, "FINISHED")
    assert run.info.run_name == f"{tmp_path.name} run" and run.data.params == {"learners": "2"}
    losses = client.get_metric_history(key, "train_loss/learner 0")
    assert [(one.step, one.value) for one in losses] == [(30, 2.0), (80, 1.0)]
    assert [one.path for one in client.list_artifacts(key, "figures")] == ["figures/loss.png"]


@pytest.mark.parametrize(
    ("settings", "said"),
    [
        ({"_target_": "CSVLogger"}, "allowed: a class, such as"),
        ({"_target_": "nowhere.Logger"}, "needs the package nowhere"),
        ({"_target_": f"{LOGGERS}.CsvLogger"}, "has no attribute 'CsvLogger'"),
        ({"_target_": "pathlib.Path"}, "a class of Lightning's loggers"),
        ({"_target_": f"{LOGGERS}.CSVLogger", "folder": "a"}, "CSVLogger takes save_dir, name"),
    ],
)
def test_a_wrong_logger_is_refused_before_the_run(settings, said):
    with pytest.raises(SettingError, match=said):
        check_targets(check_loggers({"mine": settings}))
