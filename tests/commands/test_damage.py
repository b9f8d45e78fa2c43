"""Each stored file is cut short, emptied, and has a bit flipped. Every command that reads it then
gives what it gives without the damage, or one line that names the file."""

import json
import random
import re

import pytest
import torch

from dd_lightning.records.tape import TAPE
from dd_lightning.theta import load_parameters, parameters_sha256
from tests.support import stored_run
from tests.support.stored_run import RESUME, USERS_FILES, last_json, slow_if_drawing

pytestmark = [pytest.mark.integration, pytest.mark.patient, pytest.mark.timeout(800)]
home = stored_run.home


def damages(data, seed):
    yield "cut short", data[: len(data) // 2]
    yield "emptied", b""
    # A digit that becomes another leaves a text readable, which is the harder case.
    is_text = b"\0" not in data
    places = [found.start() for found in re.finditer(rb"\d", data)] if is_text else []
    at = random.Random(seed).choice(places or range(len(data)))
    yield f"flipped at {at}", data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :]


def damage(file, data):
    file.unlink()  # it may have a second name
    file.write_bytes(data)
    file.chmod(0o600)


def exported(home, _):
    return parameters_sha256(torch.load(home.folder / "a.pt"))


def branched(home, _):
    (checkpoint,) = (home.folder / "branch/syncer").glob("step-*.ckpt")
    return parameters_sha256(load_parameters(checkpoint))


def resumed(_, ended):
    found = last_json(ended.out)
    found.pop("learner", None)  # see `test_a_learner_takes_no_damaged_checkpoint`
    return found


def reported(home, _):
    summary = json.loads((home.folder / "run/summary.json").read_text())
    assert (home.folder / "run/report.html").stat().st_size
    return [summary[key] for key in ("status", "parameters_sha256", "loss")]


def site_added(home, _):
    return (home.folder / "sited/sites/b.site").exists()


READERS = {
    "export": ("export run --format state_dict --out a.pt", exported),
    "export --best": ("export run --best --format state_dict --out a.pt", exported),
    "export --step": ("export run --step 1000 --format state_dict --out a.pt", exported),
    "evaluate": ("evaluate run --json", lambda _, ended: json.loads(ended.out)),
    "branch": ("rollback run --to-step 1 --into branch", branched),
    "resume": (RESUME, resumed),
    "report": ("report run", reported),
    "status": ("status run", lambda _, ended: "finished" in ended.out),
    "add-site": ("add-site sited b", site_added),
}


@pytest.mark.parametrize("reader", slow_if_drawing(READERS))
def test_a_damaged_file_gives_the_right_result_or_one_line_that_names_it(home, reader):
    words, result = READERS[reader]
    sound = home.run(words)
    right = result(home, sound)
    home.put_back()
    files = [file for file in sorted(sound.read) if file.is_file() and file.stat().st_size]
    assert files, sound.err
    wrong = []
    for file in files:
        name = str(file.relative_to(home.folder))
        for how, data in damages(file.read_bytes(), name):
            damage(file, data)
            ended = home.run(words)
            if ended.code == sound.code and "Traceback" not in ended.err:
                is_fine = result(home, ended) == right
            else:
                lines = [line for line in ended.err.splitlines() if line not in sound.err]
                is_fine = ended.code > 0 and len(lines) == 1 and file.name in lines[0]
            if not is_fine:
                wrong.append(f"{name}, {how}: exit code {ended.code}, {ended.err[-400:]}")
            assert all((home.folder / "run" / one).exists() for one in USERS_FILES), (name, how)
            home.put_back()
    assert not wrong, "\n".join(wrong)


def flip_a_weight(file):
    data = file.read_bytes()
    at = len(data) // 2
    damage(file, data[:at] + bytes([data[at] ^ 0x20]) + data[at + 1 :])


def test_an_export_takes_a_damaged_checkpoint_from_the_mirror(home):
    words, result = READERS["export"]
    right = result(home, home.succeed(words))
    for file in (home.folder / "run/syncer").rglob("*.ckpt"):
        if file.stat().st_size > 100:
            flip_a_weight(file)
    (home.folder / "a.pt").unlink()
    assert result(home, home.succeed(words)) == right


def test_an_export_never_falls_back_to_the_first_weights(home):
    (home.folder / "mirror").rename(home.folder / "away")
    for file in home.folder.glob("run/syncer/step-*.ckpt"):
        if not file.name.endswith("-0.ckpt"):
            flip_a_weight(file)
    assert home.run(READERS["export"][0]).code == 2 and not (home.folder / "a.pt").exists()


def test_a_learner_takes_no_damaged_checkpoint(home):
    right = last_json(home.succeed(RESUME).out)["learner"]
    home.put_back()
    flip_a_weight((home.folder / "run/learners/0/checkpoints/last.ckpt").resolve())
    assert last_json(home.succeed(RESUME).out).get("learner") in (None, right)


def test_any_kind_of_row_may_be_damaged_and_the_report_is_still_written(home):
    lines = (home.folder / "run" / TAPE).read_bytes().splitlines(keepends=True)
    last_of = {json.loads(line)["event"]: index for index, line in enumerate(lines)}
    for kind in ("run", "layout", "join", "merge", "checkpoint", "evaluation", "run_end"):
        index = last_of[kind]
        damaged = [*lines[:index], lines[index].replace(b"t_s", b"t_r", 1), *lines[index + 1 :]]
        damage(home.folder / "run" / TAPE, b"".join(damaged))
        assert reported(home, home.succeed("report run"))[0] == "finished", kind
        assert f"line {index + 1} " in (home.folder / "run/report.html").read_text(), kind
        home.put_back()
