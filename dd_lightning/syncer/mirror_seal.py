"""Encrypts a launched run's settings and keys for the mirror, with the run's recovery key.

The cipher also authenticates them. The settings name the code to run, so whoever can write to the
store must not be able to change them. Checkpoints and the event log are not authenticated, so the
settings in a checkpoint may name only code that the operator has named too.
"""

from __future__ import annotations

import contextlib
from pathlib import Path

import msgspec

from dd_lightning.errors import SettingError
from dd_lightning.files import write_atomically
from dd_lightning.stored.settings import with_todays_classes
from dd_lightning.transport.keys import make_private_folder

RECOVERY_KEY = "keys/recovery.key"  # in the run's folder; a launcher makes it
SEALED = ("keys/*.key", "keys/*.yaml", "syncer.yaml", "config.yaml")


def make_recovery_key(run: Path, text: bytes | None = None) -> None:
    """Store this recovery key in the run's folder, or else a new one."""
    from cryptography.fernet import Fernet

    make_private_folder((run / RECOVERY_KEY).parent)
    text = text or Fernet.generate_key()
    write_atomically(run / RECOVERY_KEY, text + b"\n", private=True)


def read_recovery_key(file: Path) -> bytes:
    """Read and check a recovery key. Raises SettingError."""
    from cryptography.fernet import Fernet

    allowed = f"a copy of {RECOVERY_KEY} in the folder of a run that was launched with a mirror"
    try:
        with open(file, encoding="utf-8-sig") as opened:
            key = opened.read(1024).strip().encode()
        Fernet(key)
    except (OSError, ValueError) as error:
        why = f"cannot be read ({error.strerror})" if isinstance(error, OSError) else "is no key"
        raise SettingError(f"the recovery key {file} {why}; allowed: {allowed}.") from error
    return key


def seal(run: Path) -> str:
    """Return the run's settings and keys as encrypted text; "" if it has no recovery key."""
    if not (run / RECOVERY_KEY).exists():
        return ""
    from cryptography.fernet import Fernet

    files = {file.relative_to(run).as_posix(): file.read_bytes() for file in _files(run)}
    del files[RECOVERY_KEY]
    key = read_recovery_key(run / RECOVERY_KEY)
    return Fernet(key).encrypt(msgspec.msgpack.encode(files)).decode()


def unseal(sealed: str, key: bytes) -> dict[str, bytes] | None:
    """Return the files by their paths in the run's folder; None unless this key has sealed them."""
    from cryptography.fernet import Fernet, InvalidToken

    try:
        return msgspec.msgpack.decode(Fernet(key).decrypt(sealed), type=dict[str, bytes])
    except (InvalidToken, ValueError):
        return None


def code_in(settings: object) -> set[str]:
    """Return every `_target_` in nested settings, and the interpolations that could become one.

    `Mirror` refuses fetched settings that name other code than the operator has.
    """
    settings = with_todays_classes(settings)
    if isinstance(settings, dict):
        own = {str(settings["_target_"])} if "_target_" in settings else set()
        return own | code_in([*settings.values()])
    if isinstance(settings, list | tuple):
        return set().union(*map(code_in, settings))
    return {settings} if isinstance(settings, str) and "${" in settings else set()


def sealed_at(run: Path) -> list[int]:
    """Return a value that changes whenever one of the files to seal does."""
    with contextlib.suppress(OSError):  # the folder is away, or a file was just replaced
        return [file.stat().st_mtime_ns for file in _files(run)]
    return []


def _files(run: Path) -> list[Path]:
    return [file for pattern in SEALED for file in sorted(run.glob(pattern))]
