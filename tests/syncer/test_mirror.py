"""The mirror in a folder: what is uploaded, what is kept, and what is never taken."""

from __future__ import annotations

import json
import threading
from pathlib import Path

import pytest
import torch

from dd_lightning.checksums import unsealed
from dd_lightning.syncer import mirror as module
from dd_lightning.syncer.folder import Started, read_started
from dd_lightning.syncer.history import read_history
from dd_lightning.syncer.mirror import Mirror, MirrorError, Replaced, within
from dd_lightning.syncer.mirror_seal import (
    RECOVERY_KEY,
    make_recovery_key,
    read_recovery_key,
    unseal,
)
from dd_lightning.syncer.mirror_store import Store
from dd_lightning.syncer.opening import open_run
from dd_lightning.syncer.settings import parse
from tests.saved_states import checkpoint_of

pytestmark = pytest.mark.unit
FIRST = Started("r", 0.0, {"seed": 7}, began_ms=1000, epoch=1)


@pytest.fixture(autouse=True)
def small_parts(monkeypatch) -> None:
    monkeypatch.setattr(module, "TAPE_PART_BYTES", 64)


class Site:
    """A run's folder and its mirror."""

    def __init__(self, folder: Path, url: str = "") -> None:
        self.run, self.store, self.empty = folder / "run", folder / "store", folder / "empty"
        self.url = url or str(self.store)
        self.mirror = Mirror(self.url)
        (self.run / "syncer" / "cuts").mkdir(parents=True)
        (self.empty / "syncer").mkdir(parents=True)

    def write(self, merges: int, started: Started = FIRST, older: int = 0, **core) -> str:
        state = checkpoint_of(**{"config": {"merges": merges}, "progress": merges, **core})
        torch.save(state, self.run / "syncer" / f"step-1-{merges}.ckpt")
        with open(self.run / "tape.jsonl", "a") as tape:
            tape.write(json.dumps({"event": "note", "t_s": merges, "text": "x" * 50}) + "\n")
        return self.mirror.copy(self.run, started, keep=2, older=older)

    def fetch(self) -> list[str]:
        other = Mirror(self.url)
        other.fetch(other.contents(), self.empty)
        return [path.name for path in (self.empty / "syncer").glob("*.ckpt")]

    def files(self, pattern: str) -> list[Path]:
        return sorted((self.store / "files").glob(pattern))


@pytest.fixture
def site(tmp_path) -> Site:
    return Site(tmp_path)


@pytest.mark.parametrize("scheme", ["", "file://", "memory:/"])
def test_an_empty_machine_gets_checkpoint_tape_and_settings(tmp_path, scheme) -> None:
    site = Site(tmp_path, f"{scheme}{tmp_path}/store")
    assert [site.write(merges) for merges in (1, 2)] == ["step-1-1.ckpt", "step-1-2.ckpt"]
    assert site.fetch() == ["step-1-2.ckpt"] and read_started(site.empty / "syncer") == FIRST
    for path in ("tape.jsonl", "syncer/step-1-2.ckpt"):
        assert (site.empty / path).read_bytes() == (site.run / path).read_bytes()


def test_only_new_parts_are_uploaded_and_old_copies_are_removed(site) -> None:
    site.write(1)
    [first] = site.files("*tape-000000*")
    written = first.stat().st_mtime_ns
    (site.store / "files" / "notes.txt").write_text("not ours")
    for merges in (2, 3, 4):
        site.write(merges)
    assert first.stat().st_mtime_ns == written and site.files("notes.txt")
    assert sorted(path.name[-6] for path in site.files("*.ckpt")) == ["3", "4"]
    assert len(list((site.store / "copies").iterdir())) == 2


def test_an_upload_that_was_cut_off_is_not_taken_and_is_made_again(site, monkeypatch) -> None:
    site.write(1)
    put = Store.write

    def cut_off(self, folder, name, blocks):
        put(self, folder, name, [next(iter(blocks))[:100]])
        raise ConnectionError("gone")

    with monkeypatch.context() as patch, pytest.raises(MirrorError, match="ConnectionError: gone"):
        patch.setattr(Store, "write", cut_off)
        site.write(2)
    (site.store / "copies" / f"{1000:015d}-{9:09d}.json").write_text('{"run_id": "r", "che')
    assert site.fetch() == ["step-1-1.ckpt"]
    site.mirror.copy(site.run, FIRST, keep=2)
    assert "step-1-2.ckpt" in site.fetch()


def test_a_damaged_checkpoint_gives_way_to_an_older_one(site) -> None:
    site.write(1), site.write(2)
    site.files("*step-1-2.ckpt")[0].write_bytes(b"rotten")
    site.files("*tape-000002*")[0].unlink()
    assert site.fetch() == ["step-1-1.ckpt"]
    assert (site.empty / "tape.jsonl").read_bytes() == (site.run / "tape.jsonl").read_bytes()[:128]
    site.files("*step-1-1.ckpt")[0].unlink()
    with pytest.raises(ValueError, match="All are damaged: resume with --from-learners"):
        site.fetch()


def test_a_store_that_was_emptied_is_filled_again(site) -> None:
    site.write(1)
    site.store.rename(site.store.with_name("lost"))
    site.write(2)
    assert site.fetch() == ["step-1-2.ckpt"]
    assert (site.empty / "tape.jsonl").read_bytes() == (site.run / "tape.jsonl").read_bytes()


def test_an_earlier_start_and_another_run_write_nothing(site) -> None:
    site.write(1)
    Mirror(site.url).copy(site.run, Started("r", 0.0, began_ms=2000, epoch=2), keep=2)
    with pytest.raises(Replaced, match="epoch 2 of this run has started"):
        site.write(2)
    with pytest.raises(MirrorError, match="it holds run r"):
        site.write(3, Started("other", 0.0, began_ms=3000))
    assert len(site.files("*.ckpt")) == 1 and site.mirror.contents().started.epoch == 2


def test_cuts_outlive_the_disk_and_are_fetched_on_demand(site) -> None:
    cut = [site.run / "syncer" / "cuts" / f"c1.{kind}" for kind in ("ckpt", "json")]
    for path in cut:
        torch.save(checkpoint_of(), path)
    saved = cut[0].read_bytes()
    site.write(1)
    for path in cut:
        path.unlink()
    site.write(2), site.write(3)
    site.mirror.fetch_cut(site.mirror.contents().copies[0], "c1", site.empty)
    assert (site.empty / "syncer" / "cuts" / "c1.ckpt").read_bytes() == saved


def test_a_copy_that_names_a_file_outside_the_run_is_none(site) -> None:
    site.write(1)
    [listed] = (site.store / "copies").iterdir()
    listed.write_text(listed.read_text().replace("syncer/step", "../step"))
    assert Mirror(site.url).contents().copies == ()


def test_a_store_that_hangs_holds_nobody() -> None:
    released = threading.Event()
    with pytest.raises(MirrorError, match=r"no answer within 0\.01 s"):
        within(0.01, released.wait)
    released.set()


@pytest.mark.parametrize("moment", ["starts", "files", "copies"])
def test_of_two_runs_that_begin_at_once_one_gets_the_mirror(site, tmp_path, monkeypatch, moment):
    """The second makes its whole copy just before the first writes into that folder."""
    other, copied = Site(tmp_path / "other", site.url), []
    makedirs = site.mirror._store._fs.makedirs

    def attempt(who: Site, merges: int, started: Started) -> None:
        try:
            copied.append(who.write(merges, started))
        except MirrorError as error:
            assert "it holds run" in str(error)

    def meanwhile(path, exist_ok):
        if path.endswith(moment):
            patch.undo()
            attempt(other, 2, Started("other", 0.0, began_ms=FIRST.began_ms))
        makedirs(path, exist_ok)

    with monkeypatch.context() as patch:
        patch.setattr(site.mirror._store._fs, "makedirs", meanwhile)
        attempt(site, 1, FIRST)
    assert site.fetch() == copied == ["step-1-2.ckpt" if moment == "starts" else "step-1-1.ckpt"]
    assert len(list((site.store / "starts").iterdir())) == 1


def test_a_new_run_is_refused_before_the_owner_has_a_checkpoint(site) -> None:
    assert site.mirror.copy(site.run, FIRST, keep=2) == ""
    with pytest.raises(ValueError, match="--mirror holds run r;"):
        parse(["--run-dir", str(site.empty), "--mirror", site.url])


def test_without_the_right_to_delete_copies_go_on(site, monkeypatch, caplog) -> None:
    def refuse(path):
        raise PermissionError("Access Denied")

    monkeypatch.setattr(site.mirror._store._fs, "rm_file", refuse)
    for merges in range(1, 5):
        site.write(merges, Started("r", 0.0, began_ms=1000 * merges))
    assert site.fetch() == ["step-1-4.ckpt"] and caplog.text.count("Access Denied") == 1


def test_a_slow_copy_is_waited_for_while_it_gets_on() -> None:
    done, looks = threading.Event(), []

    def progress() -> int:
        looks.append(None)
        if len(looks) > 5:
            done.set()
        return len(looks)

    assert within(0.001, done.wait, progress)


def test_the_history_is_thinned_there_too_and_outlives_the_disk(site) -> None:
    for step in range(24):
        site.write(step, older=3, **({"snapshot": True} if step == 5 else {}))
        assert len(site.files("*.ckpt")) <= 2 + 3 + 1 + (step >= 5)
    assert site.fetch() == ["step-1-23.ckpt"]
    site.mirror.copy(site.empty, FIRST, 2, 3)  # from the new disk, which lacks the older ones
    site.mirror.fetch_history(site.mirror.contents().copies[0], site.empty, 2, 3)
    assert [one.step for one in read_history(site.empty / "syncer")] == [23, 22, 20, 16, 8, 5, 0]


def test_what_a_rollback_has_undone_leaves_the_history(site) -> None:
    site.write(1), site.write(2, snapshot=True)
    folder = site.run / "syncer"
    (folder / "undone").mkdir()
    (folder / "step-1-2.ckpt").rename(folder / "undone" / "step-1-2.ckpt")
    (folder / "step-2-1.ckpt").hardlink_to(folder / "step-1-1.ckpt")
    site.mirror.copy(site.run, FIRST, 2, 3)
    assert {one.step for one in site.mirror.contents().copies[0].history} == {1}
    assert site.fetch() == ["step-2-1.ckpt"]


def test_a_mirror_of_0_2_0_is_read_and_continued(site) -> None:
    site.write(1)
    [start], [listed] = (site.store / "starts").iterdir(), (site.store / "copies").iterdir()
    start.rename(start.with_name(f"{1000:015d}.json"))
    copy = json.loads(listed.read_text())
    del copy["history"]
    listed.write_text(json.dumps(copy))
    assert site.fetch() == ["step-1-1.ckpt"]
    site.mirror = Mirror(site.url)
    site.write(2, Started("r", 0.0, began_ms=2000))
    assert len(site.files("*.ckpt")) == 2 and len(list(start.parent.iterdir())) == 1


@pytest.mark.parametrize("status", ["finished", "interrupted", "failed"])
def test_a_run_has_ended_until_it_is_continued(site, status) -> None:
    site.write(1)
    with open(site.run / "tape.jsonl", "a") as tape:
        tape.write(json.dumps({"event": "run_end", "status": status}) + "\n")
    site.mirror.copy(site.run, FIRST, 2)
    assert site.mirror.has_ended(site.mirror.contents().copies[0]) == (status != "failed")
    site.write(2)
    assert not site.mirror.has_ended(site.mirror.contents().copies[0])


def test_settings_and_keys_are_there_only_encrypted(site) -> None:
    make_recovery_key(site.run)
    files = {"config.yaml": b"token: hunter2-hunter2", "keys/syncer.key": b"secret: sesame-sesame"}
    for name, data in files.items():
        (site.run / name).write_bytes(data)
    key = read_recovery_key(site.run / RECOVERY_KEY)
    site.write(1)
    (site.run / RECOVERY_KEY).unlink()  # it was moved to a safe place
    site.write(2)
    stored = b"".join(file.read_bytes() for file in site.store.rglob("*") if file.is_file())
    assert not any(secret in stored for secret in (b"hunter2", b"sesame", key))
    sealed = Mirror(site.url).contents().copies[0].sealed
    assert unseal(sealed, key) == files
    assert unseal(sealed[:60] + sealed[60:][::-1], key) is None


def after(before: Started, began_ms: int, seen: Started | None = None) -> Started:
    return Started("r", 0.0, began_ms=began_ms, is_mirrored=True, **before.followed(seen))


def test_a_start_that_could_not_ask_the_mirror_follows_only_its_own_folder(site) -> None:
    second = after(FIRST, 2000)
    site.write(1), site.write(2, second)
    third = after(after(second, 2500), 3000)
    site.write(3, third)
    site.fetch()
    Mirror(site.url).copy(site.empty, after(third, 4000, third), keep=2)
    with pytest.raises(Replaced):
        site.write(4, after(third, 5000))
    assert site.mirror.contents().started.began_ms == 4000


@pytest.mark.parametrize(
    ("later", "said"),
    [({"tokens_merged": 9000}, "9,000 tokens"), ({"rollbacks": 1}, "after a rollback")],
)
def test_a_backup_does_not_overwrite_what_it_lacks(site, later, said) -> None:
    site.write(1, tokens_merged=100)
    site.fetch()
    site.write(2, **later)
    (site.empty / "syncer/step-1-1.ckpt").rename(site.empty / "syncer/step-2-1.ckpt")
    with pytest.raises(MirrorError, match=f"{said}.* folder has 100"):
        Mirror(site.url).copy(site.empty, FIRST, keep=2)
    assert open_run(site.empty, site.url).past().is_mirror_ahead
    assert site.fetch() == ["step-1-2.ckpt"]
    assert (site.empty / "syncer/undone/step-2-1.ckpt").exists()


def test_a_mirror_names_no_code_that_the_operator_has_not(site) -> None:
    site.write(1)
    site.write(2, config={"merge": {"_target_": "their.Rule"}})
    with pytest.raises(ValueError, match=r"It names their\.Rule"):
        parse(["--run-dir", str(site.empty), "--resume", "--mirror", site.url])
    listed = max((site.store / "copies").iterdir())
    listed.write_bytes(unsealed(listed.read_bytes()).replace(b"_target_", b"name"))
    assert site.fetch() == ["step-1-1.ckpt"]
    site.mirror.trusted = {"their.Rule"}
    site.mirror.fetch(site.mirror.contents(), site.empty)
    assert (site.empty / "syncer/step-1-2.ckpt").exists()


def test_a_download_repeats_only_the_range_that_broke(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr("dd_lightning.syncer.mirror_store.PART_BYTES", 100)
    store, data, asked = Store(str(tmp_path)), bytes(range(250)), []
    store.write("files", "a", [data])

    def cat_file(path, start, end):
        asked.append(start)
        if start == 100 and asked.count(100) == 1:
            raise ConnectionResetError
        return data[start:end]

    store._is_bucket = True
    monkeypatch.setattr(store._fs, "cat_file", cat_file)
    store.download("files", "a", str(tmp_path / "b"))
    assert (tmp_path / "b").read_bytes() == data and sorted(asked) == [0, 100, 100, 200]
