"""Builds the manual and the API reference as a site, and fails on a broken link: `make docs`.

python scripts/build_docs.py [FOLDER]    (default: build/site)

The pages link to files all over the repository, so MkDocs is given a copy of those.
"""

from __future__ import annotations

import logging
import posixpath
import re
import shutil
import sys
import tempfile
from pathlib import Path
from typing import Any

from mkdocs.commands.build import build
from mkdocs.config import load_config

ROOT = Path(__file__).resolve().parents[1]
INDEX = "docs/README.md"
PAGES = ("README.md", "CHANGELOG.md", "CONTRIBUTING.md", "dd_lightning/README.md")


def navigation() -> list[dict[str, Any]]:
    """The index's sections with their links."""
    sections: list[dict[str, Any]] = [{"Index": INDEX}]
    for section in (ROOT / INDEX).read_text().split("\n## ")[1:]:
        links = re.findall(r"^- \[(.+?)\]\((.+?)\)", section, re.MULTILINE)
        pages = [{title: posixpath.normpath(f"docs/{link}")} for title, link in links]
        sections.append({section.partition("\n")[0]: pages})
    return sections


def copy_pages(to: Path) -> None:
    """Copy `docs/`, the other pages, and every file of the repository that a page links to."""
    shutil.copytree(ROOT / "docs", to / "docs")
    for page in [*(ROOT / name for name in PAGES), *(ROOT / "docs").rglob("*.md")]:
        links = re.findall(r"\]\(([^)#:]+)[)#]", page.read_text())
        for file in [page, *((page.parent / link).resolve() for link in links)]:
            if file.is_file():  # MkDocs reports the others
                copy = to / file.relative_to(ROOT)
                copy.parent.mkdir(parents=True, exist_ok=True)
                shutil.copy(file, copy)


def include_examples(docs: Path) -> None:
    """Show each program below its line `Source: [NAME](FILE)`, which on GitHub is only a link."""

    def with_program(line: re.Match[str]) -> str:
        return f"{line[0]}\n\n```python\n{(docs / line[1]).read_text()}```"

    for page in docs.glob("*.md"):
        page.write_text(re.sub(r"(?m)^Source: \[.+\]\((.+\.py)\)$", with_program, page.read_text()))


def main(site: Path) -> None:
    logging.basicConfig(level=logging.WARNING, format="%(levelname)s %(message)s")
    with tempfile.TemporaryDirectory() as pages:
        copy_pages(Path(pages))
        include_examples(Path(pages, "docs"))
        given: dict[str, Any] = {"docs_dir": pages, "site_dir": str(site.absolute())}
        given |= {"nav": navigation(), "use_directory_urls": False}
        config = load_config(str(ROOT / "docs/mkdocs.yml"), **given)
        config.plugins["mkdocstrings"].config["handlers"]["python"]["paths"] = [str(ROOT)]
        build(config)
    print(site / "index.html")


if __name__ == "__main__":
    main(Path(sys.argv[1]) if sys.argv[1:] else ROOT / "build/site")
