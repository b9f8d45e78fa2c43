"""With which settings a run is resumed, and that a refusal leaves its folder as it was."""

from __future__ import annotations

import contextlib
from pathlib import Path

import pytest
import torch

from dd_lightning.protocol.config import SyncerConfig
from dd_lightning.protocol.defaults.presets import PRESETS
from dd_lightning.syncer import command
from dd_lightning.syncer.folder import RunLock, Started
from dd_lightning.syncer.mirror import Mirror, MirrorError
from dd_lightning.syncer.rebuilding import _without_classes
from dd_lightning.syncer.settings import load_config, parse
from tests.saved_states import checkpoint_of

pytestmark = pytest.mark.unit
OWN = ["learners=2", "max_steps=100", "algorithm.outer.lr=0.5"]


def ran(folder: Path, config: dict, given: dict | None = None) -> list[str]:
    """The folder of a run with these settings; the arguments that resume it."""
    RunLock(folder / "syncer").release()
    Started("r", 0.0, given or {}).write(folder / "syncer")
    config = config | {"undecided": ()} if "undecided" in config else config  # a learner has joined
    torch.save(checkpoint_of(config=config), folder / "syncer" / "step-1-5.ckpt")
    (folder / "tape.jsonl").touch()
    return ["--run-dir", str(folder), "--resume"]


def files(folder: Path) -> dict:
    return {path: (path.stat().st_mtime_ns, path.is_file() and path.read_bytes())
            for path in folder.rglob("*")}  # fmt: skip


@pytest.mark.parametrize("again", [[], OWN, [*OWN, "algorithm=auto", "algorithm.fragments=auto"]])
def test_a_run_keeps_its_settings_whatever_the_presets_have_become(tmp_path, monkeypatch, again):
    config = load_config(None, [*OWN, "algorithm.fragments=5", "algorithm.outer.momentum=0.1"])
    resume = ran(tmp_path, config.to_dict())
    monkeypatch.setitem(PRESETS, "auto", {"codec": "int8", "outer": {"dampening": 0.5}})
    assert parse([*resume, *again]).config == config


def test_a_run_of_the_first_release_resumes_with_its_own_command(tmp_path) -> None:
    old = SyncerConfig.load({"learners": 2, "algorithm": {"codec": "none"}}).to_dict()
    for name in ("format", "merge_threads", "shard", "other_shards", "undecided"):
        del old[name]
    del old["algorithm"]["local_tensors"], old["timeouts"]["stay"]
    algorithm = parse(
        [*ran(tmp_path, old | {"max_message_mib": 2048}), "learners=2"]
    ).config.algorithm
    assert (algorithm.preset, algorithm.codec, algorithm.apply) == ("paper", "none", "overwrite")


def test_what_may_change_does_and_is_kept(tmp_path) -> None:
    resume = ran(tmp_path, load_config(None, OWN).to_dict(), {"budget_tokens": 900})
    config = parse([*resume, "max_steps=5000", "algorithm.outer._target_=torch.optim.Adam"]).config
    assert (config.max_steps, config.budget_tokens, config.learners) == (5000, 900, 2)
    assert config.algorithm.outer == {"_target_": "torch.optim.Adam"}
    assert config.algorithm.sync_every == load_config(None, OWN).algorithm.sync_every


@pytest.mark.parametrize(
    "wrong",
    ["algorithm.sync_every=48", "algorithm.fragments=3", "algorithm=diloco", "--cut=c1", "seeds=1"],
)
def test_a_refused_resume_changes_nothing_on_disk(tmp_path, capsys, wrong) -> None:
    resume = ran(tmp_path, load_config(None, OWN).to_dict())
    before = files(tmp_path)
    assert command.main([*resume, wrong]) == 2 and "allowed" in capsys.readouterr().err
    assert files(tmp_path) == before


def test_a_refused_setting_that_an_older_release_has_stored_blocks_nothing(tmp_path) -> None:
    config = load_config(None, OWN).for_steps(None)
    resume = ran(tmp_path, config.to_dict(), {"algorithm": {"sync_every": 48}})
    assert parse(resume).config == config


def test_the_mirror_decides_only_where_it_is_ahead(tmp_path) -> None:
    run, url = tmp_path / "run", str(tmp_path / "store")
    resume = [*ran(run, load_config(None, OWN).to_dict()), "--mirror", url]
    empty = ["--run-dir", str(tmp_path / "empty"), "--mirror", url]
    assert not parse([*empty, "--auto-resume"]).resume
    Mirror(url).copy(run, Started("r", 0.0), keep=2)
    assert not parse(resume).past.is_mirror_ahead
    settings = parse([*empty, "--auto-resume"])
    assert settings.resume and settings.past.is_mirror_ahead and settings.config.learners == 2
    with pytest.raises(ValueError, match=r"--mirror holds run r.*give --resume"):
        parse(empty)
    assert command.main([*empty, "--resume", "algorithm.codec=bf16"]) == 2
    assert not (tmp_path / "empty").exists()
    (run / "syncer" / "step-1-5.ckpt").rename(run / "syncer" / "step-1-2.ckpt")  # an older backup
    assert parse(resume).past.is_mirror_ahead
    Started("other", 0.0).write(run / "syncer")
    with pytest.raises(ValueError, match="It holds run r"):
        parse(resume)


def test_a_mirror_that_is_away_never_makes_a_new_run_of_an_old_one(tmp_path, monkeypatch) -> None:
    def away(self):
        raise MirrorError("no route")

    monkeypatch.setattr(Mirror, "contents", away)
    mirror = ["--mirror", str(tmp_path / "store")]
    empty = ["--run-dir", str(tmp_path / "empty"), *mirror]
    assert command.main([*empty, "--auto-resume"]) == 1  # a scheduler tries again
    assert parse([*empty, "--resume", "--from-learners"]).from_learners
    resume = ran(tmp_path / "run", load_config(None, OWN).to_dict())
    assert not parse([*resume, *mirror, "--from-learners"]).from_learners


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        (["--run-dir", "memory://run"], "not a URL. To keep a copy"),
        (["--run-dir", "r", "--config", "s3://b/c.yaml"], "not a URL"),
        (["--run-dir", "r", "--mirror", "nothing://b"], "--mirror is 'nothing://b'"),
        (["--run-dir", "r", "--metrics", "9400"], "HOST:PORT"),
        (["--run-dir", "r", "--from-learners"], "needs --resume"),
        (["--run-dir", "r", "--resume"], "--mirror URL, or --from-learners"),
        (["--run-dir", "r", "--resume", "--mirror", "m"], "no run either. Check its URL.*from-l"),
    ],
)
def test_wrong_flags_are_refused_with_the_remedy(tmp_path, arguments, said) -> None:
    with contextlib.chdir(tmp_path), pytest.raises(ValueError, match=said):
        parse(arguments)
    assert not list(tmp_path.iterdir())


def test_no_learner_names_a_class_for_the_syncer_to_import() -> None:
    told = {"sync_every": 4, "outer": {"_target_": "theirs.Optimizer"}}
    with pytest.raises(ValueError, match="Give that setting again"):
        _without_classes(told, {})
    given = {"outer": {"_target_": "torch.optim.Adam"}}
    assert _without_classes(told, given) == {"sync_every": 4, **given}
