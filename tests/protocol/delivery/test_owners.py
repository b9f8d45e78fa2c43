"""One file changes a member's `outbox`, and one its `versions`."""

import re

import pytest

from tests.pages import ROOT

pytestmark = pytest.mark.unit


@pytest.mark.parametrize(
    ("change", "owner"),
    [
        (r"outbox\.((offer|withdraw|sent|received|expire)\(|\w+(\[.*\])? = )", "downloads.py"),
        (r"member\.versions(\[.*\])? = ", "offers.py"),
    ],
)
def test_only_the_owner_changes_it(change, owner):
    files = ROOT.glob("dd_lightning/protocol/**/*.py")
    assert [file.name for file in files if re.search(change, file.read_text())] == [owner]
