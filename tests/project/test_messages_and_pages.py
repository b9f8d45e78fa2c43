"""The pages that messages name exist and answer them, and the messages that pages quote exist."""

import ast
import re

import pytest

from tests.pages import DOCS, ROOT, anchors

pytestmark = pytest.mark.unit
SOURCES = [*ROOT.glob("dd_lightning/**/*.py"), *ROOT.glob("tasks/**/*.py")]
ANSWERS = {
    "operating.md": "dd-lightning syncer --resume --cut",
    "extending.md": "## A task",
    "sites.md": "# sites.yaml",
    "deploy/README.md": "launcher.learner.nodes=2",
    "operating.md#a-scripts-learning-rate": "def on_load_checkpoint",
    "data.md": "task.data.train=",
}
QUOTES = re.findall(r"^> (.*)", (DOCS / "troubleshooting.md").read_text(), re.MULTILINE)


def test_every_page_and_anchor_that_the_product_names_exists():
    text = "\n".join(file.read_text() for file in [*SOURCES, *ROOT.glob("conf/**/*.yaml")])
    named = set(re.findall(r"\bdocs/([\w/]+\.md)(?:#([\w-]+))?", text))
    assert named
    for page, anchor in named:
        assert (DOCS / page).is_file(), page
        assert not anchor or anchor in anchors(DOCS / page), f"{page}#{anchor}"


@pytest.mark.parametrize("page", ANSWERS)
def test_a_page_answers_the_message_that_names_it(page):
    assert ANSWERS[page] in (DOCS / page.partition("#")[0]).read_text()


def strings_in(file):
    """Yield the file's strings, with an ellipsis for each value that is filled in."""
    for node in ast.walk(ast.parse(file.read_text())):
        if isinstance(node, ast.JoinedStr):
            parts = [part.value if isinstance(part, ast.Constant) else "…" for part in node.values]
            yield "".join(parts)
        elif isinstance(node, ast.Constant) and isinstance(node.value, str):
            yield node.value


def test_troubleshooting_quotes_real_messages():
    messages = "\n".join(text for file in SOURCES for text in strings_in(file))
    assert QUOTES
    for quote in QUOTES:
        pattern = ".+".join(re.escape(part) for part in quote.strip("… ").split("…"))
        is_found = re.search(pattern, messages) is not None
        assert is_found, f"no such message; correct docs/troubleshooting.md: {quote}"
