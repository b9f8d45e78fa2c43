"""Only `stored/` names an earlier release, or a form that a stored file had in one."""

import re
from pathlib import Path

import pytest

pytestmark = pytest.mark.unit
ROOT = Path(__file__).parents[2]
OF_A_RELEASE = r"(?:release|version|dd.lightning|before|until|since|up to|as in)\s+0\.\d\b(?! s)"
OLD = re.compile(
    rf"(?<![\w.=-])0\.\d\.0\b(?!\.\d)|{OF_A_RELEASE}"
    r"|(?:earlier|older|former) (?:release|format|tape|version of dd)"
    r"|(?:before|from|until|since) (?:checkpoint )?(?:format|schema|protocol) \d"
    r"|before version \d|absent in older|0\.\d (?:or|and) earlier",
    re.IGNORECASE,
)
ALLOWED = {"dd_lightning/version.py", "tasks/vision/openmoji.py"}  # the second pins a package


def mentions(text):
    return [found[0] for found in OLD.finditer(" ".join(text.replace("#", " ").split()))]


@pytest.mark.parametrize(
    ("text", "is_old"),
    [
        ("absent before 0.3.0", True),
        ("as in version\n    # 0.2, even where", True),
        ("a tape before format 5", True),
        ("an earlier release has left it open", True),
        ("listens on 0.0.0.0", False),
        ("waits up to 0.5 s", False),
        ("needs torch>=2.9.0 and aim>=0.4.0", False),
    ],
)
def test_what_counts_as_old(text, is_old):
    assert bool(mentions(text)) == is_old


def test_no_source_outside_stored_names_what_is_old():
    files = [
        file
        for folder in ("dd_lightning", "tasks")
        for file in (ROOT / folder).rglob("*.py")
        if file.parent.name != "stored" and str(file.relative_to(ROOT)) not in ALLOWED
    ]
    found = {str(file.relative_to(ROOT)): mentions(file.read_text()) for file in files}
    assert len(found) > 100 and {file: said for file, said in found.items() if said} == {}
