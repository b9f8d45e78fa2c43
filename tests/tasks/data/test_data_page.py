"""The commands of "Your own data", on files of the names that they use."""

from __future__ import annotations

import json

import pytest
from hydra import compose, initialize_config_module
from omegaconf import OmegaConf

from dd_lightning.experiment.settings.tree import check_settings
from dd_lightning.experiment.training.task import build_data
from dd_lightning.stored.settings import migrate_settings
from tests.pages import DOCS, arguments_of
from tests.simulated_runs import QUICK, Silent, prepare
from tests.support.streamed_data import document, pair, put, tar_of, write_texts

pytestmark = [pytest.mark.integration, pytest.mark.virtual]
COMMANDS = arguments_of(DOCS / "data.md", "dd-lightning", "launch")
SMALL = {
    "task=causal_lm": ["task.data.sequence_length=16"],
    "task=clip": ["task.module.model=tiny"],
    "task=classifier": ["task.module.model=squeezenet1_1", "task.module.image_size=32"],
}


@pytest.fixture(scope="module")
def files(tmp_path_factory):
    folder = tmp_path_factory.mktemp("files")
    for name in (
        "fineweb/sample/10BT/000_00000.parquet",
        "c4/en/c4-train.00000-of-01024.json.gz",
        "c4/en/c4-validation.00000-of-00008.json.gz",
        "books/all.txt",
    ):
        write_texts(folder / name, map(document, range(300)))
    pairs = [pair(number) for number in range(100)]
    for n in range(2):
        put(folder / f"cc3m/{n:05d}.tar", tar_of(pairs[n::2]))
    for number, (key, fields) in enumerate(pairs):
        put(folder / "photos" / ("cat", "dog")[number % 2] / f"{key}.jpg", fields["jpg"])
    return folder


@pytest.fixture
def values(files, monkeypatch):
    monkeypatch.chdir(files)
    monkeypatch.setenv("DD_DATA", str(files / "cache"))

    def of(*overrides):
        with initialize_config_module("dd_lightning.conf", version_base="1.3"):
            return OmegaConf.to_container(compose("config", list(overrides)), resolve=True)

    return of


@pytest.mark.parametrize("arguments", COMMANDS, ids=" ".join)
def test_each_command_finds_its_data(values, arguments):
    given = values(*arguments)
    check_settings(given)
    data = build_data(given)
    data.prepare_data()
    account = data.account()
    assert account.sources and account.held_out and not account.count("skipped")


def test_a_stored_configuration_without_an_order_is_read_as_0_2_0_read_it(values):
    given = values(*COMMANDS[0])
    assert build_data(given).order == "mixed"
    del given["task"]["data"]["order"], given["format"]
    assert build_data(migrate_settings(given)).order == "sequential"


@pytest.mark.slow
@pytest.mark.parametrize("arguments", COMMANDS, ids=" ".join)
def test_each_command_trains_and_gives_its_account(values, arguments, tmp_path):
    short = ["trainer.max_steps=12", "task.data.batch_size=4", "task.data.validation_samples=8"]
    given = values(*QUICK, *arguments, *SMALL.get(arguments[0], []), *short)
    outcome = prepare(check_settings(given), tmp_path, Silent()).execute()
    assert outcome.status == "finished" and not outcome.problems, outcome.problems
    assert json.loads((tmp_path / "summary.json").read_text())["data"]["read"]
