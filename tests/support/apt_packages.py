"""Packages of Debian or Ubuntu, unpacked into a folder without root, and never installed."""

from __future__ import annotations

import shutil
import subprocess
import tempfile
from collections.abc import Sequence
from pathlib import Path

import pytest

APT_S = 300.0


def unpack_packages(names: Sequence[str], root: Path) -> None:
    """Put the packages' files below `root`. Skips the test on a system without apt."""
    if shutil.which("apt-get") is None:
        pytest.skip(f"needs apt-get to fetch {', '.join(names)}")
    with tempfile.TemporaryDirectory() as scratch:
        apt, fetch = ["apt-get", "-q"], ["download", *names]
        if subprocess.run(apt + fetch, cwd=scratch, capture_output=True, timeout=APT_S).returncode:
            # The system's lists are missing or stale, and only root may renew those.
            Path(scratch, "lists", "partial").mkdir(parents=True)
            apt += ["-o", f"Dir::State::Lists={scratch}/lists", "-o", f"Dir::Cache={scratch}"]
            subprocess.run([*apt, "update"], timeout=APT_S)  # an unrelated source may fail
            subprocess.run(apt + fetch, cwd=scratch, check=True, timeout=APT_S)
        for package in Path(scratch).glob("*.deb"):
            subprocess.run(["dpkg", "-x", package, root], check=True, timeout=APT_S)
