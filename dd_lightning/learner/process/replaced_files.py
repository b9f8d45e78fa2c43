"""Keeps a copy of each file that a script replaces after it has forgotten what it saved there.

Without a checkpoint, a script begins again with `best = inf` and an empty history. So its first
missed epoch replaces `best.pt`, and nobody can tell whether the old or the new weights are better.
"""

from __future__ import annotations

import shutil
import tempfile
from collections import Counter
from collections.abc import Callable
from pathlib import Path

from dd_lightning.learner.folders import MARKS

MOST_OF_A_FOLDER = 32  # further files are taken for data that the script generates
REPLACED = (
    "it has no checkpoint of its own, so its script may have forgotten its best score and its "
    "history. It has replaced {path} in an epoch that it has missed. The former content of such "
    "files is kept in {folder}"
)
NOT_KEPT = "its script replaces {path} in an epoch that it has missed, and no copy is kept: {error}"


class ReplacedFiles:
    """Copies files into a new folder of the working directory, where no script looks for any."""

    def __init__(self, warn: Callable[[str], None]) -> None:
        self._warn = warn
        self._folder: Path | None = None
        self._copied = Counter[Path]()  # by the files' folder

    def keep(self, path: Path, content: Path) -> None:
        """Keep what was at `path`, and is still in the file `content`."""
        self._copied[path.parent] += 1
        if self._copied[path.parent] > MOST_OF_A_FOLDER:
            return
        try:
            if self._folder is None:
                (marks := Path(MARKS).resolve()).mkdir(exist_ok=True)
                self._folder = Path(tempfile.mkdtemp(prefix="replaced-", dir=marks))
                self._warn(REPLACED.format(path=path, folder=self._folder))
            home = self._folder.parents[1]
            copy = self._folder / path.relative_to(home if path.is_relative_to(home) else "/")
            copy.parent.mkdir(parents=True, exist_ok=True)
            shutil.copy2(content, copy)
        except OSError as error:
            self._warn(NOT_KEPT.format(path=path, error=error))
