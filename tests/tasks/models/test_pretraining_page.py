"""The page "Pretraining", with its commands as printed and smaller sizes added: real models and
data, real processes, faults, and exports that the libraries load with the run's own results.

The language model is downloaded, and lm-eval is installed into an environment of its own.
"""

from __future__ import annotations

import io
import itertools
import json
import os
import random
import runpy
import subprocess
import sys
import tarfile
import zlib

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import torch
import yaml
from PIL import Image, ImageDraw

from dd_lightning.experiment.training.task import build_data
from dd_lightning.experiment.training.trained import load_trained
from dd_lightning.records import read_tape
from dd_lightning.tasks.text.docstrings import docs_documents
from dd_lightning.tasks.vision import openmoji
from dd_lightning.tasks.vision_language.sources import english_names
from tests.pages import DOCS, arguments_of, fenced
from tests.shard_stores import served
from tests.support.streamed_data import document, write_texts

PAGE, RUN_S = DOCS / "pretraining.md", 1800
pytestmark = [
    pytest.mark.integration,
    pytest.mark.patient,
    pytest.mark.slow,
    pytest.mark.timeout(2 * RUN_S),
]
SHARDS = 4
PATIENT = [f"timeouts.{name}=400" for name in ("connect", "start", "round", "finish", "reanchor")]
PATIENT += ["timeouts.flush=600", "timeouts.lease=60", "timeouts.rejoin=500"]
SMALL = ["task.module.optimizer.warmup_steps=10", "task.module.optimizer.lr=2e-3", *PATIENT]


@pytest.fixture(scope="module")
def files(tmp_path_factory):
    """What the page assumes: English in parquet, drawings with names, folders of classes."""
    folder = tmp_path_factory.mktemp("page")
    for body in [*fenced(PAGE, "python"), *fenced(PAGE, "yaml")]:
        file = folder / body.splitlines()[0].removeprefix("# ")
        file.parent.mkdir(exist_ok=True)
        file.write_text(body)
    texts = sorted(
        {one.text.decode() for one in itertools.islice(docs_documents(), 1200)}, key=checksum
    )
    (folder / "texts").mkdir()
    for name, part in (("train-00000", texts[40:]), ("validation-00000", texts[:40])):
        table = pa.table({"text": part})
        pq.write_table(table, folder / "texts" / f"{name}.parquet", row_group_size=50)
    write_drawings(folder)
    return folder


def checksum(text):
    return zlib.crc32(text.encode())


def write_drawings(folder):
    """OpenMoji as img2dataset would write it, and its flags and faces as two classes."""
    font, names = openmoji.load_font(), english_names()
    chosen = sorted(names, key=checksum)[:1600]
    (folder / "captions").mkdir()
    for shard in range(SHARDS):
        with tarfile.open(folder / "captions" / f"{shard:05d}.tar", "w") as tar:
            for number, emoji in enumerate(chosen[shard::SHARDS]):
                key, name, jpeg = f"{shard:05d}{number:04d}", names[emoji], io.BytesIO()
                openmoji.draw(emoji, font).convert("RGB").save(jpeg, "JPEG")
                about = json.dumps({"caption": name, "key": key, "status": "success"})
                image = b"<html>404</html>" if (shard, number) == (1, 7) else jpeg.getvalue()
                for kind, data in (
                    ("jpg", image),
                    ("json", about.encode()),
                    ("txt", name.encode()),
                ):
                    member = tarfile.TarInfo(f"{key}.{kind}")
                    member.size = len(data)
                    tar.addfile(member, io.BytesIO(data))
    for word, kind in (("woman", "woman"), ("Islands", "flag"), ("flag", "flag")):
        (folder / "photos" / kind).mkdir(parents=True, exist_ok=True)
        for emoji in [one for one in sorted(names, key=checksum) if word in names[one]][:60]:
            openmoji.draw(emoji, font).save(folder / "photos" / kind / f"{checksum(emoji)}.png")


def run(folder, *command, **environment):
    done = subprocess.run(
        command,
        cwd=folder,
        env=os.environ | {"OMP_NUM_THREADS": "1"} | environment,
        capture_output=True,
        text=True,
        timeout=RUN_S,
    )
    assert done.returncode == 0, done.stdout[-3000:] + done.stderr[-3000:]


def train_and_export(folder, name, *smaller):
    """The page's two commands and its Python for `runs/NAME`: the summary, and what was loaded."""
    for words in arguments_of(PAGE, "dd-lightning"):
        if any(word.endswith(f"runs/{name}") for word in words):
            more = smaller if words[0] == "launch" else ()
            run(folder, sys.executable, "-m", "dd_lightning.cli", *words, *more)
    summary = json.loads((folder / "runs" / name / "summary.json").read_text())
    print(name, {key: summary[key] for key in ("loss", "metrics", "tokens_merged_share", "data")})
    assert summary["status"] == "finished"
    return summary, runpy.run_path(f"load_{name}.py")


@pytest.fixture
def here(files, monkeypatch):
    monkeypatch.chdir(files)
    return files


@pytest.fixture
def faulty(here):
    """The shards' address at a server that first refuses, then breaks off two answers for each."""
    with served(here / "captions") as server:
        server.breaks |= {f"{shard:05d}.tar": 2 for shard in range(SHARDS)}
        server.refusals += [503, 429]
        yield f"task.data.train='{server.url}/{{00000..{SHARDS - 1:05d}}}.tar'"
        assert not any(server.breaks.values())


def test_distilgpt2_learns_through_a_kill_and_transformers_and_lm_eval_take_it(here, tmp_path):
    summary, loaded = train_and_export(
        here,
        "lm",
        *("network=us_eu", "chaos=kill_learner", "chaos.at_step=8", "trainer.max_steps=36"),
        *("algorithm.sync_every=12", "algorithm.fragments=6", "evaluate.every_s=1000"),
        *("task.data.sequence_length=128", "task.data.batch_size=1", "checkpoint.every_s=20"),
        *("task.data.validation_samples=16", "task.module.optimizer.warmup_steps=4", *PATIENT),
    )
    assert summary["loss"]["validation"] < summary["loss"]["initial"] - 0.1
    events = list(read_tape(here / "runs/lm/tape.jsonl"))
    _, back = [one for one in events if one["event"] == "join" and one["learner"] == "1"]
    merges = [one for one in events if one["event"] == "merge" and one["t_s"] > back["t_s"]]
    assert any("1" in one["contributors"] for one in merges)

    values = yaml.safe_load((here / "runs/lm/config.yaml").read_text())
    values["task"]["data"] |= {"tokenizer": "my_lm", "batch_size": 16}
    data = build_data(values)
    data.setup("validate")
    (batch,) = data.val_dataloader()
    with torch.no_grad():
        loss = loaded["model"](input_ids=batch["input_ids"], labels=batch["labels"]).loss
    print("from_pretrained", loss.item())
    assert loss.item() == pytest.approx(summary["loss"]["validation"], abs=1e-4)

    questions = [
        {"question": "The function returns a", "choices": ["banana", "value"], "answer": 1},
        {"question": "The United States of", "choices": ["America", "tensor"], "answer": 0},
    ]
    (here / "my_tasks/questions.jsonl").write_text("\n".join(map(json.dumps, questions)))
    run(here, sys.executable, "-m", "venv", "--without-pip", tmp_path)
    (site,) = tmp_path.glob("lib/*/site-packages")
    ours = [path for path in sys.path if path.endswith("site-packages")]  # torch is there
    (site / "ours.pth").write_text("".join(f"import site; site.addsitedir({p!r})\n" for p in ours))
    run(here, tmp_path / "bin/python", "-m", "pip", "install", "--quiet", "lm-eval[hf]==0.4.13")
    (words,) = arguments_of(PAGE, "lm_eval")
    offline = {"HF_HUB_OFFLINE": "1", "HF_HOME": str(tmp_path / "cache")}
    run(here, tmp_path / "bin/lm_eval", *words, "--device", "cpu", **offline)
    (scores,) = (here / "scores").rglob("results*.json")
    assert json.loads(scores.read_text())["results"]["my_questions"]["acc,none"] == 1.0


def test_clip_learns_from_a_faulty_server_and_open_clip_gives_its_outputs(here, faulty):
    sizes = ["task.module.model=tiny", "task.data.batch_size=32", "trainer.max_steps=150"]
    summary, loaded = train_and_export(here, "clip", faulty, *sizes, *SMALL)
    assert summary["loss"]["validation"] < 0.8 * summary["loss"]["initial"]
    assert summary["metrics"]["zero_shot_accuracy"] > 0.7  # two thirds are of one class
    assert sum(one["count"] for one in summary["data"]["skipped"].values()) >= 1
    ours, image = load_trained(here / "runs/clip").module, some_photo(here)
    text = ours.encode_caption("a flag")[0][None]
    expected = ours(ours.image_transform(train=False)(image)[None], text)
    found = loaded["model"].eval()(loaded["preprocess"](image)[None], loaded["tokenizer"]("a flag"))
    torch.testing.assert_close(found, tuple(expected.values()))


def test_vlm_learns_from_a_faulty_server_and_transformers_gives_its_outputs(here, faulty):
    sizes = ["task.module.vision=tiny", "task.module.language=tiny", "task.module.pretrained=false"]
    sizes += ["task.data.text_length=32", "task.module.caption_length=32", "trainer.max_steps=150"]
    summary, loaded = train_and_export(here, "vlm", faulty, *sizes, *SMALL)
    assert summary["loss"]["validation"] < 0.5 * summary["loss"]["initial"]
    ours, image = load_trained(here / "runs/vlm").module, some_photo(here)
    inputs = loaded["processor"](image, "<image>flag", return_tensors="pt")
    pixels = ours.image_transform(train=False)(image)[None]
    expected = ours(input_ids=inputs["input_ids"], pixel_values=pixels).logits
    torch.testing.assert_close(loaded["model"](**inputs).logits, expected)


def test_a_classifier_learns_and_torchvision_gives_its_outputs(here):
    sizes = ["task.module.image_size=32", "task.module.min_crop=0.7", "task.data.batch_size=8"]
    # A third is held out. The default 5 % are four images, which cannot measure an accuracy.
    for number, photo in enumerate(sorted(here.glob("photos/*/*.png"))):
        folder = here / ("seen" if number % 3 else "unseen") / photo.parent.name
        folder.mkdir(parents=True, exist_ok=True)
        (folder / photo.name).write_bytes(photo.read_bytes())
    sizes += ["task.data.train=seen", "task.data.validation=unseen"]
    summary, loaded = train_and_export(here, "classifier", *sizes, "trainer.max_steps=48", *SMALL)
    assert summary["metrics"]["accuracy"] > 0.8
    ours = load_trained(here / "runs/classifier").module
    pixels = ours.image_transform(train=False)(some_photo(here))[None]
    torch.testing.assert_close(loaded["model"].eval()(pixels), ours(pixels))


SHAPES = [
    f"{colour} {shape}" for colour in ("red", "green", "blue") for shape in ("circle", "square")
]
KILL = ["chaos=kill_learner", "chaos.at_step=10", "checkpoint.every_s=20", "evaluate.every_s=1000"]
ON_SHAPES = ["task.data.train=shapes.csv", "task.data.validation_samples=12", *KILL, *PATIENT]
ON_SHAPES += ["task.module.optimizer.warmup_steps=4", "algorithm.sync_every=8"]


def draw_shape(number):
    """A coloured shape of random place and size, and its caption."""
    caption, place = SHAPES[number % len(SHAPES)], random.Random(number).randint
    colour, shape = caption.split()
    picture, left, top, side = (
        Image.new("RGB", (64, 64), "white"),
        place(8, 18),
        place(8, 18),
        place(28, 38),
    )
    draw = ImageDraw.Draw(picture)
    (draw.ellipse if shape == "circle" else draw.rectangle)(
        (left, top, left + side, top + side), colour
    )
    return picture, caption


@pytest.fixture
def unseen_shapes(tmp_path, monkeypatch):
    """Writes 600 shapes to train on, and gives 24 others."""
    monkeypatch.chdir(tmp_path)
    rows = ["filepath,title"]
    for number in range(600):
        picture, caption = draw_shape(number)
        picture.save(f"{number}.png")
        rows.append(f"{number}.png,{caption}")
    (tmp_path / "shapes.csv").write_text("\n".join(rows))
    return [draw_shape(number) for number in range(600, 624)]


def run_with_a_kill(folder, name, *smaller):
    for words in arguments_of(PAGE, "dd-lightning"):
        if any(word.endswith(f"runs/{name}") for word in words):
            more = [*ON_SHAPES, *smaller] if words[0] == "launch" else []
            run(folder, sys.executable, "-m", "dd_lightning.cli", *words, *more)
    tape = read_tape(folder / "runs" / name / "tape.jsonl")
    assert [row["learner"] for row in tape if row["event"] == "join"].count("1") == 2


def test_dinov2_and_smollm2_describe_pictures_after_both_stages(unseen_shapes, tmp_path):
    sizes = ["task.module.image_size=42", "task.module.caption_length=4", "task.data.batch_size=6"]
    run_with_a_kill(
        tmp_path, "stage1", *sizes, "trainer.max_steps=32", "task.module.optimizer.lr=2e-3"
    )
    run_with_a_kill(tmp_path, "stage2", *sizes, "trainer.max_steps=40")
    cli = (sys.executable, "-m", "dd_lightning.cli")
    run(
        tmp_path,
        *cli,
        "export",
        "runs/stage1",
        "--step",
        "0",
        "--format",
        "hf",
        "--out",
        "my_stage0",
    )
    (script,) = [body for body in fenced(PAGE, "python") if "load_stage2.py" in body]
    right = []
    for stage in range(3):
        loaded = {}
        exec(script.replace("my_stage2", f"my_stage{stage}"), loaded)
        written = [(loaded["describe"](picture), caption) for picture, caption in unseen_shapes]
        right.append(
            sum(word in text.split() for text, caption in written for word in caption.split())
        )
    print("words that are right, of 48:", right)
    assert right[2] > max(right[0], 20)  # A fixed answer has 8 colours and 12 shapes right.


def test_a_resnet_and_minilm_match_pictures_with_captions_in_open_clip(unseen_shapes, tmp_path):
    import open_clip

    sizes = ["+task.module.config.vision_cfg.image_size=64", "task.data.batch_size=12"]
    sizes += ["+task.module.config.text_cfg.context_length=8", "trainer.max_steps=120"]
    run_with_a_kill(tmp_path, "towers", *sizes)
    cli = (sys.executable, "-m", "dd_lightning.cli")
    run(
        tmp_path,
        *cli,
        "export",
        "runs/towers",
        "--step",
        "0",
        "--format",
        "open_clip",
        "--out",
        "untrained",
    )
    right = []
    for folder in ("local-dir:untrained", "local-dir:my_towers"):
        model, _, preprocess = open_clip.create_model_and_transforms(folder)
        pixels = torch.stack([preprocess(picture) for picture, _ in unseen_shapes])
        scores, _ = model.eval().get_logits(pixels, open_clip.get_tokenizer(folder)(SHAPES))
        chosen = zip(scores.argmax(1), unseen_shapes, strict=True)
        right.append(sum(SHAPES[best] == caption for best, (_, caption) in chosen))
    print("captions that are right, of 24:", right)
    assert right[1] > max(right[0], 12)  # Chance has 4 right, and the colour or the shape alone 12.


def some_photo(folder):
    with Image.open(min(folder.glob("photos/flag/*.png"))) as image:
        return image.convert("RGB")


def test_a_sharded_and_a_whole_learner_train_one_mixture_of_experts(tmp_path):
    write_texts(tmp_path / "texts.jsonl", map(document, range(500)))
    run(
        tmp_path,
        *(sys.executable, "-m", "dd_lightning.cli", "launch", "task=causal_lm", "learners=2"),
        *("learner=fsdp2", "learner.overrides={1: {learner: {name: single, devices: 1}}}"),
        *("task.module.model=tiny_moe", "task.module.activation_checkpointing=true"),
        *("task.module.optimizer.kind=muon", "task.module.optimizer.schedule=wsd", *SMALL),
        *("task.data.train=texts.jsonl", "task.data.sequence_length=32", "trainer.max_steps=24"),
        *("task.data.validation_samples=8", "algorithm.min_learners=all", "checkpoint.every_s=1"),
        "algorithm.clock=own",  # a group takes longer to start than these steps do
        "hydra.run.dir=run",
    )
    summary = json.loads((tmp_path / "run/summary.json").read_text())
    assert summary["loss"]["validation"] < 0.9 * summary["loss"]["initial"]
    learners = summary["per_learner"].values()
    assert [(one["ranks"], one["tokens_merged"] > 0) for one in learners] == [(2, True), (1, True)]
