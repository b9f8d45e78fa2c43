"""The programs in docs/examples train, with the arguments that their page gives them."""

from __future__ import annotations

import json
import os
import re
import sys
from pydoc_data.topics import topics

import pytest
import torch

from dd_lightning.records import read_tape
from dd_lightning.records.tape import TAPE
from tests.forked import Forked
from tests.pages import DOCS, EXAMPLES, PAGES, arguments_of, fenced
from tests.syncer_process import END_S, RUN_S, Syncer

pytestmark = [pytest.mark.integration, pytest.mark.patient]
PAGE = DOCS / "examples.md"
PROGRAMS = {file.name: file.read_text() for file in EXAMPLES.glob("*.py")}
ARGUMENTS = {
    word.removeprefix("docs/examples/"): words[index + 1 :]
    for words in arguments_of(PAGE, "dd-lightning", "run")
    for index, word in enumerate(words)
    if word.startswith("docs/examples/")
}
OWN_TESTS = ("lora.py", "vlm.py", "notebook.py", "with_torchtitan.py")
SLOW = ("gpt.py", "cli.py", "hydra_app.py", "with_transformers.py")  # other tests show the same
HERE = ("gpt.py", "cli.py", "hydra_app.py")
HERE = "tcp://127.0.0.1:29400"


def train(folder, name, learners, *settings, arguments=()):
    """With a syncer of its own; the run's summary. Forks, which need not import Lightning."""
    run = folder / "run"
    syncer = Syncer(run, f"learners={learners}", *settings)
    started = []
    try:
        (folder / name).write_text(PROGRAMS[name].replace(HERE, syncer.address))
        for learner in range(learners):
            own = folder / f"{learner}"
            own.mkdir()
            environment = os.environ | {"DD_SYNCER": syncer.address, "DD_LEARNER": str(learner)}
            with open(own / "log", "w") as log:
                script = [str(own), str(folder / name), *ARGUMENTS.get(name, ()), *arguments]
                options = {"stdout": log, "stderr": log, "env": environment}
                together = ("tests.together", str(folder), str(learners))
                started.append(Forked(*together, "tests.script", *script, **options))
        for learner, process in enumerate(started):
            assert process.wait(RUN_S) == 0, (folder / f"{learner}" / "log").read_text()[-3000:]
        assert syncer.end(END_S) == 0
    finally:
        for process in (*started, syncer):
            process.kill()
    assert [row["text"] for row in read_tape(run / TAPE) if row["event"] == "warning"] == []
    return json.loads((run / "summary.json").read_text())


@pytest.mark.parametrize(
    "name",
    [
        pytest.param(name, marks=[pytest.mark.slow] * (name in SLOW))
        for name in sorted(PROGRAMS)
        if name not in OWN_TESTS
    ],
)
def test_a_program_trains_with_two_learners(tmp_path, name):
    if name == "hydra_app.py" and sys.version_info >= (3, 14):
        pytest.skip("Hydra 1.3 cannot build a program's parser on this Python")
    summary = train(tmp_path, name, 2)
    assert summary["status"] == "finished" and summary["merges_per_fragment"]["min"] >= 1
    assert all(one["steps"] > 0 for one in summary["per_learner"].values())


@pytest.mark.slow
def test_lightning_cli_takes_the_strategys_options_from_yaml(tmp_path):
    (config := tmp_path / "diloco.yaml").write_text(*fenced(PAGE, "yaml"))
    summary = train(tmp_path, "cli.py", 2, arguments=["--config", str(config)])
    assert summary["status"] == "finished"
    (told,) = re.findall(r"learner 0 data: (.*)", (tmp_path / "0/log").read_text())
    assert "the syncer deals" in told and "1/2 of the batches" not in told  # by `data: seed`


def test_the_notebook_fits_twice_with_one_syncer(tmp_path):
    summary = train(tmp_path, "notebook.py", 1, "timeouts.stay=2")
    (learner,) = summary["per_learner"].values()
    assert summary["status"] == "finished" and learner["joins"] == 2


def test_the_vision_language_model_answers_from_the_images(tmp_path):
    assert train(tmp_path, "vlm.py", 2)["status"] == "finished"
    (accuracy,) = re.findall(r"held-out accuracy: ([\d.]+)", (tmp_path / "0/log").read_text())
    assert float(accuracy) > 0.6  # without the images, it would be 0.3


def test_lora_saves_an_adapter_that_lowers_the_loss(tmp_path):
    from peft import PeftModel
    from tokenizers.pre_tokenizers import ByteLevel
    from transformers import GPT2Config, GPT2LMHeadModel, GPT2Tokenizer

    letters = [*sorted(ByteLevel.alphabet()), "<|endoftext|>"]
    tokenizer = GPT2Tokenizer({letter: index for index, letter in enumerate(letters)}, [])
    torch.manual_seed(0)
    base = GPT2LMHeadModel(GPT2Config(vocab_size=257, n_embd=32, n_layer=1, n_head=2)).eval()
    for part in (tokenizer, base):
        part.save_pretrained(tmp_path / "base")
    summary = train(tmp_path, "lora.py", 2, arguments=["--model", str(tmp_path / "base")])
    assert all(one["tokens_merged"] > 0 for one in summary["per_learner"].values())
    ids = torch.tensor(tokenizer(topics["types"]).input_ids[:4096]).view(-1, 64)
    before = base(ids, labels=ids).loss
    (adapter,) = tmp_path.glob("*/outputs/lora/adapter")
    after = PeftModel.from_pretrained(base, adapter)(ids, labels=ids).loss
    assert after < before - 0.005  # an untrained adapter gains 0, and the plain Trainer 0.04


def test_each_program_is_included_by_one_page():
    text = "".join(page.read_text() for page in PAGES)
    included = re.findall(r"^(?:Source|Program): .*\(examples/(.+)\)$", text, re.MULTILINE)
    assert sorted(included) == sorted(PROGRAMS)
