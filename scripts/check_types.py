"""Runs mypy on every source file that `untyped.txt` does not list, or on the given files.

python scripts/check_types.py [FILE ...]
"""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
# mypy takes a module's name from its path, and `tasks/` is installed as `dd_lightning.tasks`
INSTALLED_AS = {"dd_lightning": "dd_lightning", "tasks": "dd_lightning/tasks", "scripts": "scripts"}
CACHE = ROOT / ".mypy_cache"


def sources() -> dict[str, str]:
    """Map each source file's path in the repository to its path in the tree that mypy reads."""
    return {
        path.relative_to(ROOT).as_posix(): f"{place}/{path.relative_to(ROOT / folder).as_posix()}"
        for folder, place in INSTALLED_AS.items()
        for path in sorted((ROOT / folder).rglob("*.py*"))
        if path.suffix in (".py", ".pyi")
        if not Path(f"{path}i").exists()  # a stub takes its file's place
    }


def newer_sources() -> list[str]:
    """Return the paths of the source files that `untyped.txt` does not list."""
    untyped = set((ROOT / "scripts/untyped.txt").read_text().splitlines())
    return [name for name in sources() if name not in untyped]


def main(argv: list[str]) -> int:
    """Print what mypy finds, with the repository's paths, and return its exit code."""
    places = sources()
    chosen = argv or newer_sources()
    if unknown := [name for name in chosen if name not in places]:
        sys.exit(f"{unknown[0]} is no source file; give paths from the repository's root.")
    tree = CACHE / "tree"
    shutil.rmtree(tree, ignore_errors=True)
    for name, place in places.items():
        (tree / place).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy2(ROOT / name, tree / place)
    command = [sys.executable, "-m", "mypy", "--config-file", str(ROOT / "pyproject.toml")]
    command += ["--cache-dir", str(CACHE), *(places[name] for name in chosen)]
    checked = subprocess.run(command, cwd=tree, stdout=subprocess.PIPE, text=True)
    print(checked.stdout.replace("dd_lightning/tasks/", "tasks/"), end="")
    return checked.returncode


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
