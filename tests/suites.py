"""Puts every test into exactly one suite, which `pytest --suite NAME` selects.

- `slow` has the tests with that marker.
- `short` is `make test`. It has the other tests with the marker `unit` or `property`.
- `long` has the rest, so a new integration test does not lengthen a person's wait.

`suites.toml` lists the exceptions to the last two rules.
"""

import tomllib
from pathlib import Path

SUITES = ("short", "long", "slow")
TESTS = Path(__file__).parent
LISTED = {
    entry: suite
    for suite, entries in tomllib.loads((TESTS / "suites.toml").read_text()).items()
    for entry in entries
}


def listed_suite(path, function=""):
    """Return the suite that lists this function, or else its file, or else its nearest folder."""
    file = path.relative_to(TESTS)
    entries = (f"{file}::{function}", str(file), *map(str, file.parents))
    return next((LISTED[entry] for entry in entries if entry in LISTED), None)


def suite_of(item):
    markers = {marker.name for marker in item.iter_markers()}
    if "slow" in markers:
        return "slow"
    is_quick = markers & {"unit", "property"} and "integration" not in markers
    function = item.name.partition("[")[0]
    return listed_suite(item.path, function) or ("short" if is_quick else "long")


def has_no_short_test(path):
    """Whether `make test` need not import this file, nor have the packages that it imports."""
    prefix = f"{path.relative_to(TESTS)}::"
    has_exception = any(entry.startswith(prefix) for entry in LISTED)
    return listed_suite(path) == "long" and not has_exception
