"""Lets learners of 0.7.0 and 0.8.0 take part in a run whose `algorithm.auto_version` they refuse.

They are told version 2. Under it a learner only scales its uploads in 2 bits differently, and the
syncer decodes both alike.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

OLD_RELEASES = ("0.7.", "0.8.")
VERSION = "auto_version"
KNOWN_VERSION = 2  # the newest that those releases accept


def is_old(release: str) -> bool:
    """Return whether a learner's `Join.release` is before 0.9.0."""
    return not release or release.startswith(OLD_RELEASES)


def with_known_version(algorithm: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings of `algorithm` with a version that every learner accepts."""
    if algorithm.get(VERSION, KNOWN_VERSION) <= KNOWN_VERSION:
        return dict(algorithm)
    return {**algorithm, VERSION: KNOWN_VERSION}


def told_to(release: str, config: dict[str, Any]) -> dict[str, Any]:
    """Return the run's settings as a learner of this release gets them.

    A syncer that has lost its records takes the settings back from a learner. So the true version
    travels in `algorithm.outer`, which learners keep but do not read.
    """
    algorithm = config["algorithm"]
    if not is_old(release) or algorithm[VERSION] <= KNOWN_VERSION:
        return config
    outer = {**algorithm["outer"], VERSION: algorithm[VERSION]}
    return {**config, "algorithm": with_known_version(algorithm) | {"outer": outer}}


def taken_back(algorithm: Mapping[str, Any]) -> dict[str, Any]:
    """Return the run's own settings of `algorithm`, given those that a learner was told."""
    outer = algorithm.get("outer")
    if not isinstance(outer, Mapping) or VERSION not in outer:
        return dict(algorithm)
    own = {name: value for name, value in outer.items() if name != VERSION}
    return {**algorithm, "outer": own, VERSION: outer[VERSION]}
