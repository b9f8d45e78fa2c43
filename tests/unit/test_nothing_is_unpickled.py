"""No code of the package can run what a stranger, or a file, would have it run."""

from __future__ import annotations

import ast
from pathlib import Path

import pytest

import dd_lightning
from dd_lightning.settings.yaml_files import parse_yaml

pytestmark = pytest.mark.unit
ROOT = Path(dd_lightning.__file__).parent
FORBIDDEN = {"pickle", "cPickle", "dill", "cloudpickle", "joblib", "marshal", "shelve"}
NO_LOADING = {"UnpicklingError", "dump", "Pickler"}
CALLS = {"recv_pyobj", "send_pyobj", "recv_object_list", "broadcast_object_list", "eval", "exec"}


def modules():
    found = sorted(ROOT.rglob("*.py"))
    assert len(found) > 100
    return [(path.relative_to(ROOT), ast.parse(path.read_text())) for path in found]


def name_of(call):
    function = call.func
    return function.attr if isinstance(function, ast.Attribute) else getattr(function, "id", "")


def owner_of(call):
    value = getattr(call.func, "value", None)
    return getattr(value, "id", getattr(value, "attr", ""))


@pytest.fixture(scope="module")
def nodes():
    return [(path, node) for path, tree in modules() for node in ast.walk(tree)]


def test_no_module_that_unpickles_is_imported(nodes):
    for path, node in nodes:
        names = []
        if isinstance(node, ast.ImportFrom) and {a.name for a in node.names} <= NO_LOADING:
            continue  # what torch raises for a file that is none, and how it writes a table
        if isinstance(node, ast.Import):
            names = [alias.name for alias in node.names]
        elif isinstance(node, ast.ImportFrom):
            names = [node.module or ""]
        assert not {name.split(".")[0] for name in names} & FORBIDDEN, path


def test_no_call_that_unpickles_or_runs_text(nodes):
    calls = [(path, node) for path, node in nodes if isinstance(node, ast.Call)]
    bad = [f"{path}:{call.lineno}" for path, call in calls
           if name_of(call) in CALLS]  # fmt: skip
    assert bad == []


def test_torch_loads_weights_only_and_yaml_loads_plain_values(nodes):
    seen = 0
    for path, node in nodes:
        if not isinstance(node, ast.Call):
            continue
        if (owner_of(node), name_of(node)) == ("torch", "load"):
            seen += 1
            given = {word.arg: word.value for word in node.keywords}
            only = given.get("weights_only")
            is_asked_for = only is not None and ast.unparse(only) == "not trusted"  # `--trust`
            assert is_asked_for or getattr(only, "value", None) is True, f"{path}:{node.lineno}"
        if owner_of(node) == "yaml" and str(path) != "settings/yaml_files.py":  # see the next test
            # compose makes nodes of the text, never objects
            plain = ("safe_load", "safe_dump", "dump", "compose")
            assert name_of(node) in plain, f"{path}:{node.lineno}"
        if owner_of(node) in ("np", "numpy") and name_of(node) == "load":
            given = {word.arg: word.value for word in node.keywords}
            assert getattr(given.get("allow_pickle"), "value", False) is False, path
    assert seen  # checkpoints are read somewhere, so this looks at something


def test_our_yaml_reader_makes_no_objects():
    with pytest.raises(ValueError, match="python/object"):
        parse_yaml("a: !!python/object/apply:os.getcwd []", "typed.yaml")
