"""Build a folder once, however many processes ask for it at the same time."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from pathlib import Path

from dd_lightning.errors import SettingError
from dd_lightning.files import appearing, naming_errors, taking_turns

from .shards import MANIFEST

log = logging.getLogger(__name__)
BUILD_TIMEOUT_S = 6 * 3600.0  # how long a process waits for another one's build or download


def build_once(
    folder: Path, build: Callable[[Path], None], timeout_s: float = BUILD_TIMEOUT_S
) -> Path:
    """Return `folder`, calling `build(temporary_folder)` first where it is not complete yet.

    The temporary folder is renamed when `build` returns, so no one sees half a data set; a build
    that dies leaves nothing that counts as prepared, its lock ends with its process, and the next
    build removes its files.

    Raises:
        SettingError: the folder holds other files, which are left alone.
        OutageError: another process's build has not ended within `timeout_s`.
    """
    if (folder / MANIFEST).is_file():
        return folder
    with naming_errors(folder.parent, Path(folder.absolute().anchor)):
        folder.parent.mkdir(parents=True, exist_ok=True)
    with taking_turns(folder, timeout_s):
        is_taken = folder.is_file() or any(folder.glob("*"))
        if (folder / MANIFEST).is_file():
            return folder
        if is_taken:
            raise SettingError(
                f"{folder} is needed for prepared data, but holds files without a {MANIFEST}. "
                "Remove it, or choose another task.data.cache_dir."
            )
        started = time.monotonic()
        try:
            with appearing(folder) as partial:
                partial.mkdir()
                build(partial)
        except OSError:
            if not (folder / MANIFEST).is_file():  # else a process without a lock was faster
                raise
        log.debug("prepared %s in %.1f s", folder, time.monotonic() - started)
    return folder
