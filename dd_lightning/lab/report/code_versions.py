"""Records which version of the user's code a run has used, and names the versions in a study."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from dd_lightning.checksums import read_json, sealed
from dd_lightning.files import write_atomically
from dd_lightning.settings.reading import warn

GIT_S = 10.0
CODE_FILE = "code.json"
CODE = "code"  # the column of a study that tells the versions apart
UNEDITED = "unedited"  # in that column: the run uses none of the edited modules


def read_code(folder: Path) -> dict[str, list[str]]:
    """Return the digests of each module. A run that was resumed after an edit has several.

    The result is empty for a run that has recorded no code of the user.
    """
    file = folder / CODE_FILE
    fix = "Delete it; edits of your code before now then go unnoticed."
    history: dict[str, list[str]] = read_json(file, dict, fix) if file.is_file() else {}
    return history


def record_code(folder: Path, code: Mapping[str, str], is_resumed: bool) -> None:
    """Store the digests of the modules with which the run is about to start."""
    history = read_code(folder) if is_resumed else {}
    for module, digest in code.items():
        digests = history.setdefault(module, [])
        if not digests or digests[-1] != digest:
            digests.append(digest)
    if history or (folder / CODE_FILE).exists():
        write_atomically(folder / CODE_FILE, sealed(json.dumps(history, indent=1).encode()))


def with_commit(values: Mapping[str, Any]) -> dict[str, Any]:
    """Return a new run's settings with the working folder's Git commit, if it has one.

    If they are those of another run, which had other code, this warns.
    """
    describe = ["git", "describe", "--always", "--dirty", "--abbrev=40", "--exclude=*"]
    try:
        found = subprocess.run(
            describe, capture_output=True, text=True, timeout=GIT_S
        ).stdout.strip()
    except (OSError, subprocess.TimeoutExpired):  # Git is not installed, or its disk hangs.
        found = ""
    if (before := values["launcher"].get("commit")) not in (None, found):
        warn(f"these settings were run at commit {before}, but this is {found or 'no Git folder'}.")
    launcher = {key: value for key, value in values["launcher"].items() if key != "commit"}
    return {**values, "launcher": launcher | ({"commit": found} if found else {})}


def edited_since(folder: Path, code: Mapping[str, str]) -> list[str]:
    """Return the modules of `code` that differ from those of the run's last start."""
    history = read_code(folder)
    return [module for module in code if module in history and history[module][-1] != code[module]]


def have_same_code(first: Path, second: Path) -> bool:
    """Return whether two runs agree in all modules that both have used."""
    other = read_code(second)
    return all(other.get(name, digests) == digests for name, digests in read_code(first).items())


def version_names(folders: Sequence[Path]) -> dict[Path, str]:
    """Name each run's versions of the edited modules, such as `my_rules v2`; v1 is the oldest."""
    recorded = [folder for folder in folders if (folder / CODE_FILE).is_file()]
    recorded.sort(key=lambda folder: (folder / CODE_FILE).stat().st_mtime_ns)
    histories = {folder: read_code(folder) for folder in recorded}
    versions: dict[str, dict[str, str]] = {}
    for history in histories.values():
        for module, digests in history.items():
            names_by_digest = versions.setdefault(module, {})
            for digest in digests:
                names_by_digest.setdefault(digest, f"v{len(names_by_digest) + 1}")
    names = {}
    for folder in folders:
        edited = [
            f"{module} {' then '.join(versions[module][digest] for digest in digests)}"
            for module, digests in sorted(histories.get(folder, {}).items())
            if len(versions[module]) > 1
        ]
        names[folder] = ", ".join(edited) or UNEDITED
    return names
