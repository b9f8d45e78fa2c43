"""`keys` and `add-site` at the same time, killed at each of their writes, and on damaged files."""

import functools
import itertools
import os
import shutil

import pytest

from dd_lightning.errors import SettingError
from dd_lightning.launch.clusters.exit_codes import forget_jobs
from dd_lightning.launch.sites.home import add_site
from dd_lightning.launch.sites.site_file import SiteFile, site_path
from dd_lightning.settings.yaml_files import read_stored
from dd_lightning.transport.keys import (
    add_keys,
    load_dial_keys,
    new_keys,
    read_allowed,
    revoke_keys,
)
from tests.sites import write_run

pytestmark = pytest.mark.unit
KILLED = 9


def start(work, killed_at=None):
    """Call `work` in a fork, which dies without any cleanup at its fsync of that number."""
    if pid := os.fork():
        return pid
    try:
        calls = itertools.count()
        os.fsync = lambda _: next(calls) == killed_at and os._exit(KILLED)
        work()
        os._exit(0)
    finally:
        os._exit(1)


def exit_code(pid):
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])


def after_each_kill(before, folder, work):
    """Yield after each kill of `work`, which begins with a new copy of `before` in `folder`."""
    for point in itertools.count():
        shutil.rmtree(folder, ignore_errors=True)
        shutil.copytree(before, folder)
        if (code := exit_code(start(work, point))) != KILLED:
            assert code == 0 and point > 0
            return
        yield


def let_in(keys):
    """Return the names whose key file is on the allow-list."""
    allowed = read_allowed(keys)
    files = (file for file in keys.glob("*.key") if file.name != "syncer.key")
    return {allowed.get(load_dial_keys(file).public) for file in files} - {None}


def test_commands_at_the_same_time_all_have_their_effect(tmp_path):
    write_run(tmp_path, ["a", "b", "c"])
    keys = tmp_path / "keys"
    works = [functools.partial(add_site, tmp_path, name, {}) for name in "wxyz"]
    works += [functools.partial(revoke_keys, keys, [name]) for name in "ab"]
    assert [*map(exit_code, [*map(start, works)])] == [0] * len(works)
    assert set(read_stored(tmp_path / "config.yaml")["launcher"]["sites"]) == set("abcwxyz")
    assert let_in(keys) == {"operator operator", *(f"learner {name}" for name in "cwxyz")}


def test_a_killed_add_site_can_be_repeated(tmp_path):
    write_run(tmp_path / "before", ["a"])
    run = tmp_path / "run"
    for _ in after_each_kill(tmp_path / "before", run, lambda: add_site(run, "b", {})):
        if "b" not in read_stored(run / "config.yaml")["launcher"]["sites"]:
            add_site(run, "b", {})
        assert read_allowed(run / "keys")[load_dial_keys(site_path(run, "b")).public] == "learner b"
        assert let_in(run / "keys") == {"operator operator", "learner a", "learner b"}


@pytest.mark.parametrize("where", ["keys", "."])
def test_killed_keys_new_can_be_repeated_beside_the_users_files(tmp_path, where):
    (tmp_path / "before").mkdir()
    (tmp_path / "before" / "ssl.txt").write_text("mine")
    keys = tmp_path / "project" / where
    work = functools.partial(new_keys, keys, ["a", "b"], "me")
    for _ in after_each_kill(tmp_path / "before", tmp_path / "project", work):
        if not (keys / "syncer.key").exists():
            assert where == "." or not keys.exists()
            work()
        assert let_in(keys) == {"learner a", "learner b", "operator me"}
        assert (tmp_path / "project" / "ssl.txt").read_text() == "mine"


def test_killed_keys_add_can_be_repeated(tmp_path):
    new_keys(tmp_path / "before", ["a"], "me")
    keys = tmp_path / "keys"
    for _ in after_each_kill(tmp_path / "before", keys, lambda: add_keys(keys, ["b", "c"])):
        if not (keys / "learner-c.key").exists():
            add_keys(keys, ["b", "c"])
        assert let_in(keys) == {"learner a", "learner b", "learner c", "operator me"}


@pytest.mark.parametrize(
    ("name", "read", "step"),
    [
        ("sites/a.site", SiteFile.read, 41),
        ("config.yaml", read_stored, 41),
        ("keys/learner-a.key", load_dial_keys, 3),
        ("keys/allowed.yaml", read_allowed, 1),
    ],
)
def test_a_damaged_file_is_right_or_named(tmp_path, name, read, step):
    write_run(tmp_path, ["a"])
    path = tmp_path / name
    data, right = path.read_bytes(), read(path)
    for at in range(0, len(data), step):
        flipped = data[:at] + bytes([data[at] ^ 1 << at % 8]) + data[at + 1 :]
        is_commented_out = flipped[at - 2 : at + 1] == b"  #"  # which is a way to revoke a key
        for damaged in [data[:at], flipped][: 2 - is_commented_out]:
            path.write_bytes(damaged)
            try:
                assert read(path) == right
            except SettingError as error:
                assert str(path) in str(error) and "\n" not in str(error)


def test_a_line_that_is_taken_out_of_the_list_revokes_its_key(tmp_path):
    *_, listed = new_keys(tmp_path, ["a", "b"], "me")
    lines = listed.read_text().splitlines(keepends=True)
    listed.write_text("".join(line for line in lines if "learner b" not in line))
    assert let_in(tmp_path) == {"learner a", "operator me"}


def test_a_new_start_leaves_the_users_files_among_its_jobs_alone(tmp_path):
    (tmp_path / "jobs").mkdir()
    for name, text in (("learner-0", "75\n"), ("learner-0.sh", "srun train"), ("notes", "1")):
        (tmp_path / "jobs" / name).write_text(text)
    forget_jobs(tmp_path)
    assert {file.name for file in (tmp_path / "jobs").iterdir()} == {"learner-0.sh", "notes"}
