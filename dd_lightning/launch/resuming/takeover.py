"""Brings a launched run from its mirror to a new machine, given the run's recovery key."""

from __future__ import annotations

import contextlib
import itertools
import logging
import shlex
from collections.abc import Callable, Iterator
from pathlib import Path

import yaml

from dd_lightning.algorithm.checks import refuse
from dd_lightning.errors import OutageError, SettingError
from dd_lightning.experiment.running.configs import make_folders
from dd_lightning.files import local_path, write_atomically
from dd_lightning.records.tape import SUMMARY
from dd_lightning.settings.masking import bare_url
from dd_lightning.settings.overrides import setting_as_typed
from dd_lightning.syncer.folder import CONFIG, SYNCER_CONFIG, RunLock
from dd_lightning.syncer.history import read_history
from dd_lightning.syncer.mirror import MirrorError
from dd_lightning.syncer.mirror_seal import (
    RECOVERY_KEY,
    code_in,
    make_recovery_key,
    read_recovery_key,
    unseal,
)
from dd_lightning.syncer.opening import StoredRun, open_run
from dd_lightning.syncer.parts import syncer_folders

SETTING = "launcher.recovery_key"


def provide_key(run: Path, mirror: str, given: str | None) -> list[str]:
    """See that a mirrored run has a recovery key, and return the lines that say to keep it."""
    if given is not None:
        make_recovery_key(run, _own_key(run, given))
    if (run / RECOVERY_KEY).exists():
        return []
    make_recovery_key(run)
    words = [setting_as_typed("launcher.mirror", bare_url(mirror)), f"{SETTING}=FILE"]
    return [
        f"keep a copy of this secret on another machine: {shlex.quote(str(run / RECOVERY_KEY))}",
        "if this machine is lost, another takes over the run with that file:",
        f"  dd-lightning launch hydra.run.dir=run launcher.resume=last {' '.join(words)}",
    ]


def _own_key(run: Path, given: str) -> bytes:
    """Read a recovery key, and refuse it if the run has another."""
    key = read_recovery_key(local_path(SETTING, given))
    if (run / RECOVERY_KEY).exists() and key != read_recovery_key(run / RECOVERY_KEY):
        fix = "It is another run's key."
        raise refuse(SETTING, given, f"a copy of {run / RECOVERY_KEY}", fix)
    return key


@contextlib.contextmanager
def _quiet() -> Iterator[None]:
    logging.disable(logging.INFO)  # a store's client says where it has found each setting
    try:
        yield
    finally:
        logging.disable(logging.NOTSET)


@_quiet()
def follow_mirror(folder: Path, url: str, given: str | None, say: Callable[[str], None]) -> None:
    """Bring a folder up to its mirror before it is resumed. If that is cut short, repeat it.

    A new folder takes the run over, and so does a superseded one that is `given` the recovery key.
    One that is merely behind, as a backup is, gets the current keys and settings, and its syncer
    fetches the rest.

    Raises:
        SettingError: the key is missing or wrong, or the mirror holds no launched run.
        OutageError: the mirror is needed, and does not answer.
    """
    key_file = folder / RECOVERY_KEY if given is None else local_path(SETTING, given)
    is_new = not open_run(folder).is_launched
    if is_new and given is None and not key_file.exists():
        raise SettingError(
            f"{folder} holds no run. To take one over from launcher.mirror, add {SETTING}=FILE: "
            f"your copy of {RECOVERY_KEY}, which its launch has told you to keep. To start a new "
            "run, leave launcher.resume out."
        )
    if given is not None and not is_new:
        _own_key(folder, given)
    run = open_run(folder, url)
    if not is_new and run.is_superseded and given is None:
        raise SettingError(
            f"the run has gone on elsewhere since it was last started in {folder}, so this folder "
            "is not resumed. To end the run there and take it over with its current weights, "
            f"keys and settings, add {setting_as_typed(SETTING, str(key_file))}, and this "
            "machine's launcher.listen and launcher.address."
        )
    if is_new or run.is_superseded:
        _take_over(run, key_file, say)
        return
    newest = next((copy for copy in run.mirrored.copies[:1] if copy.sealed), None)
    is_ours = run.started is not None and not run.is_mirror_of_another_run
    if newest and is_ours and key_file.exists() and (run.lacking or given is not None):
        files = _sealed_files(run, key_file)
        if run.lacking and not (folder / newest.checkpoint).exists():
            say(f"{run.lacking}: the run goes on with the mirror's weights, keys and settings")
            _write(folder, files)


def _take_over(run: StoredRun, key_file: Path, say: Callable[[str], None]) -> None:
    """Fill a new or superseded folder from the mirror, whose checkpoint has all parts."""
    key = read_recovery_key(key_file)
    folder = run.folder
    try:
        run = run.insisting()
        files = _sealed_files(run, key_file)
        assert run.mirror is not None
        run.mirror.trusted = code_in(yaml.safe_load(files.get(SYNCER_CONFIG, b"")))
        run.mirror.check_code(run.mirrored)
        for own in filter(Path.exists, syncer_folders(folder)):
            RunLock(own, claim=False).release()  # no syncer runs here
        say(f"taking over run {run.mirrored.run_id} from {run.mirror.url}")
        for name in (CONFIG, SUMMARY):
            (folder / name).unlink(missing_ok=True)
        for own in syncer_folders(folder):
            _set_aside(own, say)
        make_folders(folder, run.syncers)
        (folder / "syncer").mkdir(parents=True, exist_ok=True)
        run.mirror.fetch(run.mirrored, folder)
    except MirrorError as error:
        raise OutageError(f"launcher.mirror does not answer ({error}). Try again.") from error
    make_recovery_key(folder, key)
    _write(folder, files)


def _set_aside(folder: Path, say: Callable[[str], None]) -> None:
    """Keep a `syncer/` folder's own checkpoints, whose names the mirror's may have too."""
    if history := read_history(folder):
        names = (folder.with_name(f"syncer.{number}.old") for number in itertools.count(1))
        kept = folder.rename(next(path for path in names if not path.exists()))
        say(f"this folder's own checkpoints, with {history[0].tokens:,} tokens, are kept in {kept}")


def _write(run: Path, files: dict[str, bytes]) -> None:
    # `config.yaml` is written last, because with it the folder counts as holding a run.
    for name in sorted(files, key=lambda name: name == CONFIG):
        write_atomically(run / name, files[name], private=True)


def _sealed_files(run: StoredRun, key_file: Path) -> dict[str, bytes]:
    """Decrypt the settings and keys in the mirror's newest copy. Raises SettingError."""
    assert run.mirror is not None
    mirrored, url = run.mirrored, run.mirror.url  # a pair
    if not mirrored.copies:
        raise SettingError(
            f"launcher.mirror is {url!r}, which holds no checkpoint; allowed: the mirror of a run. "
            "Check the URL. Each job of a sweep has a folder of its own below the sweep's."
        )
    if not mirrored.copies[0].sealed:
        raise SettingError(
            f"{url} holds run {mirrored.run_id} without a launcher's settings and keys, as after "
            "`dd-lightning syncer`. Resume a backup of its folder, or go on with "
            "`dd-lightning syncer --resume --mirror URL` and the run's --key and --allow."
        )
    if (files := unseal(mirrored.copies[0].sealed, read_recovery_key(key_file))) is None:
        raise SettingError(
            f"the recovery key {key_file} does not open run {mirrored.run_id} in {url}; allowed: a "
            f"copy of that run's {RECOVERY_KEY}."
        )
    return files
