"""An export appears whole or not at all, and replaces nothing but an earlier export."""

from __future__ import annotations

import multiprocessing
import os
import resource
import signal
import threading
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file, save_file

from dd_lightning.cli import main
from dd_lightning.commands.export_place import exporting
from dd_lightning.errors import SettingError, StorageError
from tests.saved_states import checkpoint_of

pytestmark = pytest.mark.unit
WEIGHT = torch.arange(4096.0)


@pytest.fixture(autouse=True)
def _run(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("run/syncer").mkdir(parents=True)
    torch.save(checkpoint_of({"weight": WEIGHT}), "run/syncer/step-1-0.ckpt")


def everything():
    return {path: path.is_file() and path.read_bytes() for path in Path().rglob("*")}


def export(out, form="state_dict", *words):
    return main(["export", "run", "--format", form, "--out", out, *words])


def write_folder(out, **files):
    with exporting(Path(out), is_folder=True) as folder:
        for name, text in files.items():
            (folder / name).write_text(text)


def visible(folder):
    return {path.name: path.read_text() for path in Path(folder).glob("[!.]*")}


@pytest.mark.parametrize("form", ["state_dict", "safetensors"])
def test_an_export_replaces_an_earlier_one_behind_a_link(form):
    assert export("model", "safetensors" if form == "state_dict" else "state_dict") == 0
    Path("model").chmod(0o600)
    Path("link").symlink_to("model")
    assert export("link", form) == 0
    loaded = torch.load("model", mmap=True) if form == "state_dict" else load_file("model")
    assert torch.equal(loaded["weight"], WEIGHT) and Path("link").is_symlink()
    assert Path("model").stat().st_mode & 0o777 == 0o600
    assert sorted(os.listdir()) == ["link", "model", "run"]


@pytest.mark.parametrize(
    "out",
    [
        *("base.pt", "link", "pipe", "first.pt", "learner.pt", ".", "run", "base.pt/model"),
        *("run/config.yaml", "run/tape.jsonl", "run/syncer/step-1-0.ckpt"),
        "run/syncer/step-2-0.ckpt",
    ],
)
def test_a_file_replaces_nothing_else(out, capsys):
    torch.save({"weight": WEIGHT}, "base.pt")
    Path("link").symlink_to("base.pt")
    os.mkfifo("pipe")
    assert export("first.pt") == export("learner.pt") == 0
    Path("run/config.yaml").write_text("task: {arguments: [--init=first.pt]}")
    Path("run/tape.jsonl").touch()
    before = everything()
    assert export(out, "state_dict", "--learner", "learner.pt") != 0
    assert len(capsys.readouterr().err.splitlines()) == 1 and everything() == before


def test_a_folder_keeps_no_shard_of_an_earlier_export():
    Path("hf").mkdir()
    write_folder("hf", shard1="a", shard2="b")
    write_folder("hf", whole="c")
    assert visible("hf") == {"whole": "c"} and sorted(os.listdir()) == ["hf", "run"]


@pytest.mark.parametrize("name", ["notes", "whole"])
@pytest.mark.parametrize("is_meanwhile", [False, True])
def test_a_folder_with_a_users_work_is_refused(name, is_meanwhile):
    write_folder("hf", whole="c")
    if not is_meanwhile:
        Path("hf", name).write_text("mine")
    with pytest.raises(SettingError, match=name), exporting(Path("hf"), is_folder=True):
        Path("hf", name).write_text("mine")
    assert visible("hf") == {"whole": "c", name: "mine"}


def test_the_working_folder_and_a_mount_point_are_refused(monkeypatch):
    Path("mounted").mkdir()
    Path("empty").mkdir()
    monkeypatch.chdir("empty")
    monkeypatch.setattr(os.path, "ismount", lambda path: path.name == "mounted")
    for out in (".", "../mounted"):
        with pytest.raises(SettingError, match="a new folder inside it"):
            write_folder(out, whole="c")


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
@pytest.mark.parametrize("is_folder", [False, True])
def test_killed_exports_leave_the_earlier_one_and_no_growing_litter(is_folder):
    def killed(out):
        with exporting(Path(out), is_folder) as partial:
            (partial / "half" if is_folder else partial).write_text("half")
            os.kill(os.getpid(), signal.SIGKILL)

    def whole():
        write_folder("a-exported", whole="c") if is_folder else export("a-exported")

    whole()
    before = everything()
    for out in ("a-exported", "a-exported", "b-exported"):
        process = multiprocessing.get_context("fork").Process(target=killed, args=[out])
        process.start()
        process.join(60)
        assert process.exitcode == -signal.SIGKILL and before.items() < everything().items()
        assert len(list(Path().glob("*.partial"))) == 1
    whole()
    assert everything() == before


def test_two_exports_to_one_path_take_turns():
    second = threading.Thread(target=write_folder, args=["hf"], kwargs={"second": "b"})
    with exporting(Path("hf"), is_folder=True) as folder:
        second.start()
        second.join(0.3)
        (folder / "first").write_text("a")
    second.join(60)
    assert visible("hf") == {"second": "b"}


@pytest.mark.parametrize("form", ["state_dict", "safetensors", "folder"])
def test_a_disk_without_room_gives_one_line_and_keeps_the_earlier_export(form, capsys):
    write_folder("model", whole="c") if form == "folder" else export("model", form)
    before, limits = everything(), resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (4096, limits[1]))
    try:
        if form == "folder":
            with pytest.raises(StorageError), exporting(Path("model"), is_folder=True) as folder:
                save_file({"weight": WEIGHT}, folder / "model.safetensors")
        else:
            assert export("model", form) == 1
            assert capsys.readouterr().err.startswith("Cannot write model: File too large")
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    assert everything() == before
