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
NOT_KEPT = (
    "its script replaces {path} in an epoch that it has missed, and no copy could be made "
    "({error}). Make room there, and resume the learner from a checkpoint of its own."
)


class ReplacedFiles:
    """Copies files into a new folder of the working directory, where no script looks for any.

    If that directory cannot be written, the new folder is beside the file.
    """

    def __init__(self, warn: Callable[[str], None]) -> None:
        self._warn = warn
        self._folders: dict[Path, Path] = {}  # of the copies, by the folder that they are in
        self._copied = Counter[Path]()  # by the files' folder

    def keep(self, path: Path, content: Path) -> None:
        """Keep what was at `path`, and is still in the file `content`."""
        self._copied[path.parent] += 1
        if self._copied[path.parent] > MOST_OF_A_FOLDER:
            return
        for home in (Path.cwd(), path.parent):
            try:
                copy = self._place(home, path)
                copy.parent.mkdir(parents=True, exist_ok=True)
                shutil.copy2(content, copy)
                return
            except OSError as error:
                problem = error
        self._warn(NOT_KEPT.format(path=path, error=problem))

    def _place(self, home: Path, path: Path) -> Path:
        """Return where a file's copy belongs, in a folder under `home` that a warning names."""
        if home not in self._folders:
            (home / MARKS).mkdir(exist_ok=True)
            self._folders[home] = Path(tempfile.mkdtemp(prefix="replaced-", dir=home / MARKS))
            self._warn(REPLACED.format(path=path, folder=self._folders[home]))
        return self._folders[home] / path.relative_to(home if path.is_relative_to(home) else "/")
