"""The generated pages are current, and the site has all that it needs within itself."""

import re
import subprocess
import sys

import pytest

from tests.pages import DOCS, ROOT

pytestmark = [pytest.mark.integration, pytest.mark.virtual]


def run_script(name, *arguments):
    command = [sys.executable, ROOT / "scripts" / name, *arguments]
    done = subprocess.run(command, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr


def test_the_generated_pages_are_current():
    run_script("generate_docs.py", "--check")


def test_the_api_page_names_the_right_imports():
    sections = (DOCS / "api.md").read_text().split("\n## ")
    with_entries = [section for section in sections if "\n::: " in section]
    assert with_entries
    for section in with_entries:
        package = re.search(r"Import .*? from `(\S+)`", section)[1]
        names = re.findall(r"(?m)^::: \S+\.(\w+)", section)
        exec(f"from {package} import {', '.join(names)}", {})


def test_the_site_loads_nothing_from_other_hosts(tmp_path):
    run_script("build_docs.py", tmp_path)
    assert "kill_learner" in (tmp_path / "search.json").read_text()
    for page in tmp_path.rglob("*.html"):
        text = page.read_text()
        assert not re.findall(r'<(?:script|link|img)\b[^>]*="(?:https?:)?//[^>]*', text), page
        assert 'class="mermaid"' not in text, "the theme would download Mermaid"
