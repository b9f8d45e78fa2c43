"""The repository's pages: what is in their fenced blocks, and the commands that they print."""

from __future__ import annotations

import re
import shlex
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).parents[1]
README = ROOT / "README.md"
DOCS = ROOT / "docs"
EXAMPLES = DOCS / "examples"
PAGES = [README, ROOT / "dd_lightning" / "README.md", *sorted(DOCS.rglob("*.md"))]
PAGES += sorted(ROOT.glob("scripts/*/README.md"))


class Section(NamedTuple):
    """The part of a page below a heading of the second level, which reads like a page."""

    page: Path
    title: str

    def read_text(self) -> str:
        return self.page.read_text().split(f"\n## {self.title}\n")[1].partition("\n## ")[0]


def anchors(page: Path) -> set[str]:
    """What GitHub makes of the page's headings."""
    headings = re.findall(r"^#+ (.*)", page.read_text(), re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}


def fenced(page: Path | Section, language: str) -> list[str]:
    """The bodies of the page's blocks in that language."""
    pattern = rf"^ *```{language}\n(.*?)^ *```"
    return re.findall(pattern, page.read_text(), re.MULTILINE | re.DOTALL)


def commands(*pages: Path | Section) -> list[list[str]]:
    """Each command line as words, without comment, environment and the program's folder."""
    found = []
    for line in "".join(body for page in pages for body in fenced(page, "bash")).splitlines():
        words = [w for w in shlex.split(line, comments=True) if not re.match(r"[A-Z_]+=", w)]
        if words:
            found.append([Path(words[0]).name, *words[1:]])
    return found


def arguments_of(page: Path | Section, *program: str) -> list[list[str]]:
    """The arguments of the page's commands that begin with these words."""
    begin = list(program)
    return [words[len(begin) :] for words in commands(page) if words[: len(begin)] == begin]
