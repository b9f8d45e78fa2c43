"""The files that the pages Extending and Studies tell a researcher to write."""

import re

from tests.pages import DOCS, fenced


def write_manual_files(folder):
    studies = DOCS / "studies.md"
    names = re.findall(r"ave this as `(.+?)`", studies.read_text())
    files = dict(zip(names, fenced(studies, "yaml"), strict=True))
    for language in ("python", "yaml"):
        for body in fenced(DOCS / "extending.md", language):
            files[body.splitlines()[0].removeprefix("# ")] = body
    for name, body in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(body)
