"""Plays "Steer a long run" of docs/operating.md with three unequal sites, all on loopback."""

import json
import random
import re
import shutil
import signal
import string
from pathlib import Path
from statistics import mean

import pytest

from dd_lightning.cli import main
from dd_lightning.experiment.training.trained import load_trained
from dd_lightning.syncer.history import read_history
from dd_lightning.transport.addresses import free_pair
from tests.pages import DOCS, Section, arguments_of
from tests.sites import commands, status_of
from tests.startup.quick_imports import python_path
from tests.support.streamed_data import put

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.timeout(2400)]
STEERING = Section(DOCS / "operating.md", "Steer a long run")
SITES = {"tokyo": (8, 0.2), "paris": (1, 0.15), "lima": (4, 0.4)}  # batch size, seconds a step
LAUNCH = (
    "launch task=text launcher=sites launcher.sites=sites.yaml hydra.run.dir=run "
    "trainer.max_steps=10000 task.module._target_=logged_text.LoggedText task.module.gpt.width=32 "
    "task.module.optimizer.schedule=constant task.data.sequence_length=32 task.data.source=folder "
    "checkpoint.every_s=5 checkpoint.mirror_every_s=5 checkpoint.keep=50"
)


def write_corpus(folder, separator):
    draw = random.Random(0)
    words = ["".join(draw.choices(string.ascii_lowercase, k=3)) for _ in range(60)]
    for number in range(200):
        put(folder / f"{number}.txt", separator.join(draw.choices(words, k=3000)))


@pytest.mark.filterwarnings("ignore::lightning.fabric.utilities.warnings.PossibleUserWarning")
def test_every_command_of_the_page(tmp_path, monkeypatch):
    old, new, here = tmp_path / "old", tmp_path / "new", str(Path(__file__).parent)
    write_corpus(tmp_path / "first", " ")
    write_corpus(tmp_path / "clean", "_")
    entries = {
        n: {"task.data.batch_size": b, "learner.step_floor_s": s} for n, (b, s) in SITES.items()
    }
    put(old / "sites.yaml", json.dumps(entries))
    monkeypatch.syspath_prepend(here)
    monkeypatch.setenv("PYTHONPATH", python_path(here))
    monkeypatch.setenv("DD_DATA", str(tmp_path / "data"))
    monkeypatch.chdir(old)
    page = iter(arguments_of(STEERING, "dd-lightning"))
    places = {"/data/clean": tmp_path / "clean", "s3://BUCKET/RUN": tmp_path / "mirror"}

    def next_command():
        return [re.sub("|".join(places), lambda m: str(places[m[0]]), word) for word in next(page)]

    def rows(machine):
        file = tmp_path / machine / "steps.jsonl"
        return [*map(json.loads, file.read_text().split("\n")[:-1])] if file.exists() else []

    def train(steps, **wanted):
        def count(machine):
            return sum(wanted.items() <= row.items() for row in rows(machine))

        for machine, goal in {one: count(one) + steps for one in sites}.items():
            sites[machine].until(lambda machine=machine, goal=goal: count(machine) >= goal)

    def launch(*words):
        command = start(Path.cwd(), "dd-lightning", *words)
        command.until(lambda: "site lima: copy" in command.output)
        return command

    def join(machine, *words, run=None):
        (tmp_path / machine).mkdir(exist_ok=True)
        words = words or ("join", f"{machine}.site")
        if run is not None:
            shutil.copy(f"{run}/sites/{words[1]}", tmp_path / machine)
        return start(tmp_path / machine, "dd-lightning", *words)

    def stop():
        assert main(next_command()) == 0
        for site in sites.values():
            site.ends_with(0)
        home.ends_with(130)
        return {machine: len(rows(machine)) for machine in sites}

    with commands() as start:
        own = [f"launcher.listen=tcp://127.0.0.1:{free_pair('127.0.0.1')}"]
        own += [f"launcher.mirror={tmp_path}/mirror", f"task.data.path={tmp_path}/first"]
        home = launch(*LAUNCH.split(), *own)
        sites = {name: join(name, run="run") for name in SITES}
        train(80)
        places["4000"] = status_of(old / "run")["progress"]
        sound = mean(row["loss"] for row in rows("tokyo")[-5:])
        put(tmp_path / "spike", "")
        train(10)
        (tmp_path / "spike").unlink()
        assert max(row["loss"] for row in rows("tokyo")[-25:]) > sound + 0.5
        first_stop = stop() | {"small": 0}

        assert main(next_command()) == 0
        home = launch(*next_command())
        sites = {name: join(name) for name in SITES}
        train(30)

        sites["lima"].process.send_signal(signal.SIGTERM)
        sites.pop("lima").ends_with(130)
        assert main(next_command()) == 0
        Path(*arguments_of(STEERING, "rm")[0]).unlink()
        assert main(next_command()) == 0
        home.until(lambda: home.output.count("site lima: copy") == 2)
        smaller = next_command()
        sites["small"] = join("small", *smaller, run="run")
        train(30)

        home.kill()
        new.mkdir()
        shutil.copy("run/keys/recovery.key", new)
        monkeypatch.chdir(new)
        home = launch(*next_command())
        home.until(lambda: (status_of(new / "run").get("mirror") or {}).get("file"))
        back = start(old, "dd-lightning", "launch", "launcher.resume=last", "hydra.run.dir=run")
        assert "has gone on elsewhere" in back.ends_with(2)
        assert "revoked" in join("lima").ends_with(2)
        train(20, max_steps=20000)
        second_stop = stop()

        step = places["9000"] = read_history(new / "run/syncer")[0].step
        end = places["10000"] = step + 200
        assert main(next_command()) == 0
        home = launch(*next_command())
        sites = {name: join(name, run="cooldown") for name in ("tokyo", "paris")}
        sites["small"] = join("small", *smaller, run="cooldown")
        for command in (*sites.values(), home):
            command.ends_with(0)
        assert main(next_command()) == 0 and next(page, None) is None

    samples = []
    for machine, size in {"tokyo": 8, "paris": 1, "lima": 4, "small": 2}.items():
        steps, begin = rows(machine), first_stop[machine]
        assert {len(row["samples"]) for row in steps} == {size}
        assert {row["lr"] for row in steps[begin : second_stop.get(machine)]} == {1e-3}
        assert not begin or steps[begin - 1]["lr"] == 4e-3
        for number, row in enumerate(steps):
            assert all((b"_" in bytes.fromhex(one)) == (number >= begin) for one in row["samples"])
            # the branch may repeat the steps that the stop has overtaken, which no merge had
            if not 0 < second_stop.get(machine, 0) - number <= 4:
                samples += row["samples"]
        if machine in second_stop:
            assert steps[-1]["max_steps"] == end and steps[-1]["lr"] < 2.5e-4
    assert len(samples) == len(set(samples))
    summary = json.loads((new / "cooldown/summary.json").read_text())
    assert {"task.data.path", "trainer.max_steps"} < {one["key"] for one in summary["changes"]}
    taken = {one["learner"] for one in summary["changes_taken"] if "task.data.path" in one["keys"]}
    assert taken == SITES.keys()
    assert "optimizer.lr from 0.004 to 0.001" in (new / "cooldown/report.html").read_text()
    assert list(tmp_path.glob("mirror/branch-*/copies/*"))
    loss = load_trained(new / "model.safetensors", new / "cooldown").validate()["val_loss"]
    assert loss == pytest.approx(summary["loss"]["validation"], rel=1e-3) and loss < sound
