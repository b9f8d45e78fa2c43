"""Writes the generated parts of the manual into its pages, so that they read well without a build.

python scripts/generate_docs.py [--check]

These parts are the entries of docs/api.md, all of docs/commands.md, and the program below each line
`Source: [NAME](FILE.py)`.
"""

from __future__ import annotations

import argparse
import re
import sys
from pathlib import Path

from api_reference import with_entries
from command_reference import commands_page

DOCS = Path(__file__).resolve().parents[1] / "docs"
COPY = "<!-- scripts/generate_docs.py copies that file here. -->"
SOURCE = re.compile(
    r"^(?P<line>Source: \[[^\n]+\]\((?P<file>\S+\.py)\))$"
    rf"(\n\n{re.escape(COPY)}\n```py\n.*?^```$)?",
    re.MULTILINE | re.DOTALL,
)


def current_text(page: Path) -> str:
    """Return the page as it should be today."""
    if page == DOCS / "commands.md":
        return commands_page()
    if page == DOCS / "api.md":
        return with_entries(page.read_text())

    def with_program(source: re.Match[str]) -> str:
        program = (page.parent / source["file"]).read_text()
        # Tests run a page's `python` blocks. These programs have tests of their own, hence `py`.
        return f"{source['line']}\n\n{COPY}\n```py\n{program}```"

    return SOURCE.sub(with_program, page.read_text())


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--check", action="store_true", help="Only name the outdated pages.")
    only_checks = parser.parse_args().check
    texts = {page: current_text(page) for page in sorted(DOCS.rglob("*.md"))}
    outdated = [page for page, text in texts.items() if text != page.read_text()]
    for page in outdated:
        if only_checks:
            print(f"{page} is outdated. Run: python scripts/generate_docs.py")
        else:
            page.write_text(texts[page])
            print(f"wrote {page}")
    return 1 if only_checks and outdated else 0


if __name__ == "__main__":
    sys.exit(main())
