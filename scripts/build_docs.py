"""Builds the manual as a site, and fails on a broken link: `make docs`.

python scripts/build_docs.py [FOLDER]    (default: build/site)

The pages link to files all over the repository, so Zensical is given a copy of those.
"""

from __future__ import annotations

import posixpath
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

import yaml

ROOT = Path(__file__).resolve().parents[1]
INDEX = "docs/README.md"
PAGES: tuple[str, ...] = ("README.md", "CHANGELOG.md", "CONTRIBUTING.md", "dd_lightning/README.md")
PAGES += ("scripts/README.md", "scripts/benchmarks/README.md", "scripts/studies/README.md")
BUILD_S = 600


def navigation() -> list[dict[str, Any]]:
    """Return the site's navigation, which is the index's sections with their links."""
    sections: list[dict[str, Any]] = []
    for section in (ROOT / INDEX).read_text().split("\n## ")[1:]:
        links = re.findall(r"^- \[(.+?)\]\((.+?)\)", section, re.MULTILINE)
        pages = [{title: posixpath.normpath(f"docs/{link}")} for title, link in links]
        sections.append({section.partition("\n")[0]: pages})
    return [*sections, {"All pages": INDEX}]


def copy_pages(to: Path) -> None:
    """Copy `docs/`, the other pages, and every file of the repository that a page links to."""
    shutil.copytree(ROOT / "docs", to / "docs")
    for page in [*(ROOT / name for name in PAGES), *(ROOT / "docs").rglob("*.md")]:
        links = re.findall(r"\]\(([^)#:]+)[)#]", page.read_text())
        for file in [page, *((page.parent / link).resolve() for link in links)]:
            if file.is_file():  # Zensical reports the others
                copy = to / file.relative_to(ROOT)
                copy.parent.mkdir(parents=True, exist_ok=True)
                shutil.copy(file, copy)


def main(site: Path) -> None:
    with tempfile.TemporaryDirectory() as project:
        copy_pages(Path(project, "pages"))
        config = yaml.safe_load((ROOT / "docs/mkdocs.yml").read_text())
        config |= {"docs_dir": "pages", "site_dir": "site", "nav": navigation()}
        Path(project, "mkdocs.yml").write_text(yaml.safe_dump(config))
        command = [sys.executable, "-m", "zensical", "build", "--strict"]
        if code := subprocess.call(command, cwd=project, timeout=BUILD_S):
            sys.exit(code)
        shutil.copytree(Path(project, "site"), site, dirs_exist_ok=True)
    print(site / "index.html")
    print(f"Its search needs a server: python -m http.server --bind 127.0.0.1 --directory {site}")


if __name__ == "__main__":
    main(Path(sys.argv[1]) if len(sys.argv) > 1 else ROOT / "build/site")
