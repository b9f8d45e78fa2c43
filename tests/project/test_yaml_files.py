"""YAML as people type and save it is read as meant, or refused in one line with file and line."""

import math
import tracemalloc

import pytest
import yaml

from dd_lightning.settings.yaml_files import MAX_DEPTH, parse_yaml, read_yaml
from tests.pages import ROOT

pytestmark = pytest.mark.unit
BOMB = "a0: &a0 [x, x, x]\n" + "".join(
    f"a{n}: &a{n} [{', '.join([f'*a{n - 1}'] * 9)}]\n" for n in range(1, 12)
)
CHAIN = "a0: &a0 []\n" + "".join(f"a{n}: &a{n} [*a{n - 1}]\n" for n in range(1, 99))


@pytest.mark.parametrize(
    ("text", "value"),
    [
        ("7e-1", 0.7),
        ("1e10", 1e10),
        ("-1.5E3", -1500.0),
        (".5", 0.5),
        ("-.inf", -math.inf),
        ("050", 50),
        ("09", 9),
        ("1_000", 1000),
        ("0x10", 16),
        ("12:00:00", "12:00:00"),
        ("2026-01-01", "2026-01-01"),
        ("'1e3'", "1e3"),
        ("1.2.3", "1.2.3"),
        ("=", "="),
        ("yes", True),
        ("~", None),
    ],
)
def test_scalars(text, value):
    found = parse_yaml(f"key: {text}", "given")["key"]
    assert found == value and type(found) is type(value)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-32"])
def test_encodings_and_line_ends_of_editors(tmp_path, encoding):
    (tmp_path / "a.yaml").write_bytes("# Zürich\r\nname: é\r\n".encode(encoding))
    assert read_yaml(tmp_path / "a.yaml") == {"name": "é"}


def test_a_merged_key_may_be_overridden():
    text = "a: &a {x: 1, y: 1}\nb: &b {<<: *a, x: 2}\nc: {<<: *b, y: 3}"
    assert parse_yaml(text, "given")["c"] == {"x": 2, "y": 3}


REFUSED = {
    "repeated": ("a: {b: 1}\nc: 2\na: 3\n", "line 3: the key 'a' is repeated; line 1"),
    "repeated below": ("a:\n- {1: x,\n   01: y}\n", "line 3: the key 1 is repeated"),
    "list as a key": ("a: 1\n!!seq b: 2\n", "line 2"),
    "tab": ("a: 1\nb: [a]\n\tc: 2\n", "line 3: a tab"),
    "no-break space": ("a:\n\u00a0\u00a0b: 1\n", "line 2: the invisible character U+00A0"),
    "fence": ("```yaml\na: 1\n```\n", "line 1: a Markdown fence"),
    "cp1252": ("a: 1\n# Zürich\n".encode("cp1252"), "line 2: this is not UTF-8"),
    "utf-16 unmarked": ("a: 1\n".encode("utf-16-le"), "line 1: the invisible character U+0000"),
    "unclosed": ("a: 1\nb: [1, 2\nc: 3\n", "from line 2"),
    "two documents": ("a: 1\n---\na: 2\n", "line 2"),
    "python object": ("a: !!python/name:os.getcwd\n", "line 1"),
    "wrong tag": ("a: 1\nb: !!int x\n", "line 2: no valid int"),
    "alias bomb": (BOMB, "line 6: too much"),
    "long aliases": (f"a: &a {'x' * 600_000}\nb: *a\n", "line 2: too much"),
    "many values": ("[" + "1," * 400_000 + "]", "line 1: too much"),
    "deep": ("- " * 400_000, "line 1: nested too deeply"),
    "deep by aliases": (CHAIN, f"line {MAX_DEPTH}: nested too deeply"),
    "cycle": ("a: &a [*a]\n", "line 1: an alias"),
}


@pytest.mark.parametrize("case", REFUSED)
def test_refusals_are_one_line_with_file_and_line(tmp_path, case):
    content, told = REFUSED[case]
    file = tmp_path / "typed.yaml"
    file.write_bytes(content.encode() if isinstance(content, str) else content)
    with pytest.raises(ValueError) as refused:
        read_yaml(file)
    said = str(refused.value)
    assert said.startswith(f"{file}, line ") and told in said and "\n" not in said


def test_a_gigabyte_is_refused_unread(tmp_path):
    with open(tmp_path / "large.yaml", "wb") as file:
        file.truncate(2**30)
    tracemalloc.start()
    try:
        with pytest.raises(ValueError, match=r"large\.yaml is too large; allowed: 1 MiB"):
            read_yaml(tmp_path / "large.yaml")
        assert tracemalloc.get_traced_memory()[1] < 2**23
    finally:
        tracemalloc.stop()


def test_our_own_files_mean_the_same_to_hydra():
    from omegaconf._utils import get_yaml_loader

    for file in (ROOT / "conf").rglob("*.yaml"):
        assert read_yaml(file) == yaml.load(file.read_text(), get_yaml_loader()), file
