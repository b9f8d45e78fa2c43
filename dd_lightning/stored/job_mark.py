"""Reads `job.json`, the mark of a sweep's job, and tells which releases have had its folder."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

from dd_lightning.checksums import read_json
from dd_lightning.stored.settings import FORMAT
from dd_lightning.version import __version__


def read_job(mark: Path) -> dict[str, Any]:
    """Return what a `job.json` records. Raises DamagedFile or OSError."""
    fix = "Put back a copy of it, or move its folder out of the sweep."
    job: dict[str, Any] = read_json(mark, dict, fix)
    return job


def adoption_file(folder: Path) -> Path:
    """Return the file with this release's fingerprint of a job that another one has marked."""
    return folder / f"job-{__version__}.sha256"


def other_release(folder: Path) -> str:
    """Return the release, other than this one, that had the job last; "" if there was none."""
    mark = folder / "job.json"
    if not mark.exists():
        return ""
    job = read_job(mark)
    found = {file.stem.removeprefix("job-") for file in folder.glob("job-*.sha256")}
    found.add(job.get("version", "0.1.0"))  # which did not say so
    if (folder / "job.sha256").exists():
        found.add("0.2.0")
    # The fingerprint of settings in another format is another release's, whatever its number.
    if job.get("format") == FORMAT or job.get("version") != __version__:
        found.discard(__version__)
    return max(found, key=_numbers, default="")


def _numbers(release: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", release)]
