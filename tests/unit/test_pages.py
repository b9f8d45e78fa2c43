"""The pages say what is there: links, files, packages, choices, formats, and options of scripts."""

from __future__ import annotations

import json
import re
import subprocess
from pathlib import Path

import pytest

from dd_lightning.records.tape import FIELDS
from tests.pages import DOCS, PAGES, ROOT, anchors, commands, fenced

pytestmark = pytest.mark.unit
NAMES = [str(page.relative_to(ROOT)) for page in PAGES]
ARCHITECTURE = DOCS / "architecture.md"


@pytest.mark.parametrize("page", PAGES, ids=NAMES)
def test_links_lead_somewhere(page):
    for link in re.findall(r"\]\(([^)]+)\)", page.read_text()):
        if link.startswith("https://"):
            continue
        target, _, anchor = link.partition("#")
        file = page.parent / target if target else page
        assert file.exists(), link
        assert not anchor or anchor in anchors(file), link


def test_the_index_lists_every_page():
    linked = re.findall(r"\]\(([^)]+)\)", (DOCS / "README.md").read_text())
    listed = {(DOCS / link).resolve() for link in linked}
    assert set(PAGES) - {DOCS / "README.md"} <= listed


def test_the_file_tree_is_true():
    (tree,) = fenced(ARCHITECTURE, "text")
    entries = {line.split()[0].rstrip("/") for line in tree.splitlines()}
    assert all((ROOT / entry).exists() for entry in entries)


def test_a_package_imports_only_those_above_it_in_the_architecture():
    order = re.findall(r"^\| `([a-z_/]+)/` \|", ARCHITECTURE.read_text(), re.MULTILINE)
    package = ROOT / "dd_lightning"
    there = [
        p.parent for p in package.rglob("__init__.py") if p.parent not in (package, package / "lab")
    ]
    assert sorted(order) == sorted(str(folder.relative_to(package)) for folder in there)
    for name in order:
        for file in (package / name).glob("*.py"):
            for imported in imports(file):
                holders = [one for one in order if f"{imported}.".startswith(dotted(one))]
                holder = max(holders, key=len, default=name)
                if not holder.startswith(f"{name}/"):  # it may use its own folders
                    assert order.index(holder) <= order.index(name), (file, imported)


def dotted(folder: str) -> str:
    return f"{folder}/".replace("/", ".")


def imports(file: Path) -> list[str]:
    """Modules of ours that the file imports anywhere, without the name of the whole."""
    return re.findall(r"^ *(?:from|import) dd_lightning\.([\w.]+)", file.read_text(), re.MULTILINE)


def test_paths_in_the_architecture_exist():
    named = re.findall(r"`((?:[a-z_]+/)+[a-z_]+\.(?:py|yaml))`", ARCHITECTURE.read_text())
    assert len(named) > 30
    for path in named:
        assert (ROOT / path).exists() or (ROOT / "dd_lightning" / path).exists(), path


def test_every_choice_of_a_group_is_listed():
    page = (DOCS / "configuration.md").read_text()
    for group in ("algorithm", "network", "chaos", "logger", "experiment", "task"):
        listed = page.split(f"\n### {group}\n", 1)[1].split("\n### ", 1)[0]
        for choice in (ROOT / "conf" / group).glob("*.yaml"):
            assert f"- `{choice.stem}`: " in listed or f"[`{choice.stem}`]" in listed, choice


def test_the_fields_of_summary_and_tape():
    page = (DOCS / "run_folder.md").read_text()
    summary, tape = page.split("\n## ")[-2:]
    schema = json.loads((ROOT / "tests/schema/summary.schema.json").read_text())["properties"]
    told = set(re.findall(r"`(\w+)`", "".join(re.findall(r"^\|(.*?)\|", summary, re.MULTILINE))))
    learner = schema["per_learner"]["additionalProperties"]["properties"]
    assert told == schema.keys() | learner.keys()
    rows = re.findall(r"^\| `(\w+)` \| (.*) \|$", tape, re.MULTILINE)
    assert {event: tuple(re.findall(r"\w+", fields)) for event, fields in rows} == FIELDS


@pytest.mark.parametrize(
    "script", sorted({line[1] for line in commands(*PAGES) if line[1].startswith("scripts/")})
)
def test_every_script_knows_the_options_it_is_given(script):
    given = {w for line in commands(*PAGES) if script in line for w in line if w.startswith("--")}
    source = (ROOT / script).read_text()
    for name in re.findall(r"^from (\w+) import .*parser_of", source, re.MULTILINE):
        source += (ROOT / script).with_stem(name).read_text()
    assert all(f'"{option}"' in source for option in given)


def test_no_large_file_is_committed():
    listed = subprocess.run(["git", "ls-files", "-z"], cwd=ROOT, capture_output=True, check=True)
    files = [ROOT / name for name in listed.stdout.decode().split("\0") if name]
    assert not [file.name for file in files if file.is_file() and file.stat().st_size > 500_000]
