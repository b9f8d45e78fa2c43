"""Print the lowest allowed version of each dependency, for `make test-floors`."""

from __future__ import annotations

import re
import tomllib
from pathlib import Path

PYPROJECT = Path(__file__).parents[1] / "pyproject.toml"
EXTRAS = ("kit", "vision", "data", "text", "hf", "clip", "metrics", "sweep")
# The Makefile chooses transformers and datasets for each part of the tests. Those two need newer
# versions of the others here than we do.
LEFT_OUT = ("transformers", "tokenizers", "pyarrow")
LOWER_BOUND = re.compile(r"([\w.-]+)(?:\[.*\])?>=([\d.]*\d)")  # without the `a0` of a prerelease


def lowest_versions() -> dict[str, str]:
    project = tomllib.loads(PYPROJECT.read_text())["project"]
    extras = project["optional-dependencies"]
    requirements = [*project["dependencies"], *(entry for name in EXTRAS for entry in extras[name])]
    versions = {}
    for requirement in requirements:
        match = LOWER_BOUND.match(requirement)
        if match is None:
            raise SystemExit(f"{requirement} in {PYPROJECT.name} has no lower bound; give it one.")
        if match[1] not in LEFT_OUT:
            versions[match[1]] = match[2]
    return versions


if __name__ == "__main__":
    print(*(f"{name}=={version}" for name, version in lowest_versions().items()))
