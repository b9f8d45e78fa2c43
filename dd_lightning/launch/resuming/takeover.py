"""Brings a launched run from its mirror to a new machine, given the run's recovery key."""

from __future__ import annotations

import contextlib
import itertools
import logging
import shlex
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING

import yaml

from dd_lightning.algorithm.checks import refuse
from dd_lightning.errors import OutageError, SettingError
from dd_lightning.experiment.run_files import CONFIG, SYNCER_CONFIG
from dd_lightning.experiment.running.configs import make_folders
from dd_lightning.files import local_path, write_atomically
from dd_lightning.records.tape import SUMMARY
from dd_lightning.settings.masking import bare_url
from dd_lightning.settings.overrides import setting_as_typed
from dd_lightning.syncer.folder import RunLock, read_started
from dd_lightning.syncer.history import read_history
from dd_lightning.syncer.mirror_claims import is_superseded, lacking
from dd_lightning.syncer.mirror_seal import (
    RECOVERY_KEY,
    code_in,
    make_recovery_key,
    read_recovery_key,
    unseal,
)
from dd_lightning.syncer.parts import syncer_folders
from dd_lightning.transport.addresses import part_name, parts_in

if TYPE_CHECKING:
    from dd_lightning.syncer.mirror import Contents, Mirror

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


def follow_mirror(run: Path, url: str, given_key: str | None, say: Callable[[str], None]) -> None:
    """Compare a folder that holds a run with its mirror, before it is resumed.

    A superseded folder takes the run back only if it is given the recovery key. One that is merely
    behind, as a backup is, gets the current keys and settings, and its syncer fetches the rest.

    Raises:
        SettingError: the folder is superseded, or the key is another run's.
        OutageError: as `take_over`.
    """
    from dd_lightning.syncer.mirror import Contents, Mirror, MirrorError, within  # imports torch
    from dd_lightning.syncer.resuming import GLANCE_S

    key_file = run / RECOVERY_KEY if given_key is None else local_path(SETTING, given_key)
    if given_key is not None:
        _own_key(run, given_key)
    count = parts_in(run)
    folder = run / "syncer"
    mirror = Mirror(url, part_name(0, count) if count > 1 else "")
    mirrored = Contents()
    with _quiet(), contextlib.suppress(MirrorError):  # the syncer warns, and compares later
        mirrored = within(GLANCE_S, mirror.contents)
    if is_superseded(folder, mirrored):
        if given_key is None:
            raise SettingError(
                f"the run has gone on elsewhere since it was last started in {run}, so this folder "
                "is not resumed. To end the run there and take it over with its current weights, "
                f"keys and settings, add {setting_as_typed(SETTING, str(key_file))}, and this "
                "machine's launcher.listen and launcher.address."
            )
        take_over(run, url, given_key, say)
    elif mirrored.copies and mirrored.copies[0].sealed and key_file.exists():
        started = read_started(folder)
        is_ours = started is not None and started.run_id == mirrored.run_id
        shortfall = lacking(folder, mirrored.copies[0])
        if is_ours and (shortfall or given_key is not None):
            files = _open(mirrored, mirror.url, read_recovery_key(key_file), key_file)
            if shortfall and not (run / mirrored.copies[0].checkpoint).exists():
                say(f"{shortfall}: the run goes on with the mirror's weights, keys and settings")
                _write(run, files)


@contextlib.contextmanager
def _quiet() -> Iterator[None]:
    logging.disable(logging.INFO)  # a store's client says where it has found each setting
    try:
        yield
    finally:
        logging.disable(logging.NOTSET)


@_quiet()
def take_over(run: Path, url: str, given_key: str | None, say: Callable[[str], None]) -> None:
    """Fill a new or superseded folder from the mirror. If that is cut short, it can be repeated.

    Raises:
        SettingError: the key is missing or wrong, or the mirror holds no launched run.
        OutageError: the mirror does not answer.
    """
    from dd_lightning.syncer.mirror import Mirror, MirrorError, within  # imports torch
    from dd_lightning.syncer.resuming import LOOK_S

    key_file = run / RECOVERY_KEY if given_key is None else local_path(SETTING, given_key)
    if given_key is None and not key_file.exists():
        raise SettingError(
            f"{run} holds no run. To take one over from launcher.mirror, add {SETTING}=FILE: your "
            f"copy of {RECOVERY_KEY}, which its launch has told you to keep. To start a new run, "
            "leave launcher.resume out."
        )
    key = read_recovery_key(key_file)
    try:
        count = within(LOOK_S, Mirror(url).count_syncers)
        mirror = Mirror(url, part_name(0, count) if count > 1 else "")
        contents = within(LOOK_S, mirror.contents)
        files = _open(contents, mirror.url, key, key_file)
        mirror.trusted = code_in(yaml.safe_load(files.get(SYNCER_CONFIG, b"")))
        mirror.check_code(contents)
        for folder in filter(Path.exists, syncer_folders(run)):
            RunLock(folder, claim=False).release()  # no syncer runs here
        say(f"taking over run {contents.run_id} from {mirror.url}")
        for name in (CONFIG, SUMMARY):
            (run / name).unlink(missing_ok=True)
        for folder in syncer_folders(run):
            _set_aside(folder, say)
        _fetch(run, count, mirror, contents)
    except MirrorError as error:
        raise OutageError(f"launcher.mirror does not answer ({error}). Try again.") from error
    make_recovery_key(run, key)
    _write(run, files)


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


def _open(first: Contents, url: str, key: bytes, key_file: Path) -> dict[str, bytes]:
    """Decrypt the settings and keys in the mirror's newest copy. Raises SettingError."""
    if not first.copies:
        raise SettingError(
            f"launcher.mirror is {url!r}, which holds no checkpoint; allowed: the mirror of a run. "
            "Check the URL. Each job of a sweep has a folder of its own below the sweep's."
        )
    if not first.copies[0].sealed:
        raise SettingError(
            f"{url} holds run {first.run_id} without a launcher's settings and keys, as after "
            "`dd-lightning syncer` or a version before 0.6. Resume a backup of its folder, or go "
            "on with `dd-lightning syncer --resume --mirror URL` and the run's --key and --allow."
        )
    if (files := unseal(first.copies[0].sealed, key)) is None:
        raise SettingError(
            f"the recovery key {key_file} does not open run {first.run_id} in {url}; allowed: a "
            f"copy of that run's {RECOVERY_KEY}."
        )
    return files


def _fetch(run: Path, count: int, mirror: Mirror, contents: Contents) -> None:
    """Fetch the newest checkpoint. The first syncer's mirror has all of its parts."""
    make_folders(run, count)
    (run / "syncer").mkdir(parents=True, exist_ok=True)
    mirror.fetch(contents, run)
