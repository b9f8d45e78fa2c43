"""Named validation sets, `evaluate` on other data, and the epochs of small files."""

import json

import numpy as np
import pytest

from dd_lightning.cli import main
from dd_lightning.errors import SettingError
from dd_lightning.lab.api import compose, launch, load_results
from dd_lightning.tasks.models import hub
from dd_lightning.tasks.streaming import CaptionStreamDataModule, TextStreamDataModule
from tests.experiment.training.test_task_habits import without_figures  # noqa: F401
from tests.small_models import small, trainer
from tests.support.streamed_data import attached, document, pair, put, tar_of, train, write_texts

pytestmark = [pytest.mark.integration, pytest.mark.virtual]
QUICK = "mode=simulate learners=2 trainer.max_steps=12 task.data.batch_size=4 evaluate.points=2"


def scored(capsys, *words):
    capsys.readouterr()
    assert main(["evaluate", "run", *words, "--json"]) == 0
    return json.loads(capsys.readouterr().out)["validation"]


def test_each_set_has_the_loss_that_it_would_have_alone(tmp_path, capsys):
    write_texts(tmp_path / "train.jsonl", map(document, range(300)))
    write_texts(tmp_path / "words.jsonl", map(document, range(300, 340)))
    write_texts(tmp_path / "digits.jsonl", [str(7**power) for power in range(60)])
    words = ["task=causal_lm", "task.data.train=train.jsonl", "task.data.sequence_length=16"]
    words += ["task.data.validation={words: words.jsonl, digits: [digits.jsonl]}"]
    runs, curves = load_results(launch(compose(*QUICK.split(), *words), "run"))
    (tmp_path / "train.jsonl").unlink()  # It may be at another site.
    for name in ("words", "digits"):
        alone = scored(capsys, f"task.data.validation={name}.jsonl")["val_loss"]
        assert runs[f"metrics.validation_loss_{name}"].item() == pytest.approx(alone)
        assert (curves.name == f"validation_loss_{name}").sum() >= 2
    assert main(["evaluate", "run", "task.module.model=other"]) == 2


def test_a_classifier_keeps_its_classes_on_data_that_lacks_one(tmp_path, capsys):
    for number in range(60):
        key, fields = pair(number)
        kind = ("ant", "bee", "cat")[number % 3]
        put(tmp_path / "train" / kind / f"{key}.jpg", fields["jpg"])
        put(tmp_path / ("ants" if kind == "ant" else "others") / kind / f"{key}.jpg", fields["jpg"])
    words = "task=classifier task.module.model=shufflenet_v2_x0_5 task.module.image_size=32"
    words += " task.data.train=train task.data.validation={ants:ants,others:others}"
    runs, _ = load_results(launch(compose(*QUICK.split(), *words.split()), "run"))
    alone = scored(capsys, "task.data.validation=others")
    assert runs["metrics.validation_loss_others"].item() == pytest.approx(alone["val_loss"])
    assert runs["metrics.accuracy_others"].item() == pytest.approx(alone["accuracy"])


@pytest.mark.parametrize("task", ["clip", "vlm"])
def test_captions_have_a_loss_for_each_set(task, tmp_path):
    for name, numbers in (("a", range(8)), ("b", range(8, 14))):
        put(tmp_path / f"{name}.tar", tar_of(map(pair, numbers)))

    def validated(validation):
        data = CaptionStreamDataModule(False, validation=validation)
        return trainer().validate(small(task), datamodule=data, verbose=False)[0]

    both = validated({"a": "a.tar", "b": "b.tar"})
    assert both["validation_loss_b"] == pytest.approx(validated("b.tar")["val_loss"])


@pytest.mark.parametrize("sets", [{"a b": "a.txt"}, {"a": "a.txt", "b.txt": 2}, {"a": ""}])
def test_wrong_sets_are_refused(sets):
    with pytest.raises(SettingError, match=r"task\.data\.validation"):
        TextStreamDataModule("train.txt", validation=sets)


@pytest.mark.parametrize("batches", [4, 30, 100])
def test_the_epochs_of_a_small_token_file_are_its_share_that_was_read(batches, tmp_path):
    np.random.default_rng(0).integers(1, 250, 20_000).astype("uint16").tofile("tokens.bin")
    data = TextStreamDataModule("tokens.bin", validation=False, sequence_length=64, batch_size=4)
    train(attached(data, tmp_path), batches)
    assert data.account().epochs == pytest.approx(batches * 4 * 64 / 20_000, rel=0.02)


@pytest.mark.parametrize("rows", [400, 4000])
@pytest.mark.parametrize("name", ["pairs.csv", "pairs.jsonl", "pairs.json"])
def test_the_epochs_of_a_small_table_are_its_share_that_was_read(name, rows, tmp_path):
    picture = pair(0)[1]["jpg"]
    files = [put(tmp_path / f"{number:04d}.jpg", picture).name for number in range(rows)]
    objects = [json.dumps({"image": file, "caption": "a wall"}) for file in files]
    texts = {
        "pairs.csv": "\n".join(["image,caption", *(f"{file},a wall" for file in files)]),
        "pairs.jsonl": "\n".join(objects),
        "pairs.json": f"[{', '.join(objects)}]",
    }
    put(tmp_path / name, texts[name])
    data = CaptionStreamDataModule(name, validation=False, batch_size=8)
    train(attached(data, tmp_path), 9)
    assert data.account().epochs == pytest.approx(9 * 8 / rows, rel=0.05)


@pytest.mark.parametrize("files", [1, 8])
def test_a_small_sample_has_as_many_seams_between_documents_as_the_data(tmp_path, files):
    for file in range(files):
        texts = [f"{file} {number} " + "word " * 200 for number in range(200 // files)]
        write_texts(tmp_path / "long" / f"{file}.jsonl", texts)
    tokenizer = hub.load_tokenizer("bytes")

    def share_of_seams(count):
        sizes = {"validation_samples": count, "sequence_length": 64}
        data = TextStreamDataModule(False, validation="long", tokenizer=tokenizer, **sizes)
        rows = [row for batch in data.val_dataloader() for row in batch["input_ids"]]
        assert count in (None, len(rows))
        return sum(tokenizer.eos_token_id in row for row in rows) / len(rows)

    assert share_of_seams(32) < 3 * share_of_seams(None)
    assert share_of_seams(512) == pytest.approx(share_of_seams(None), rel=0.3)
