"""Finds the user's own code behind a configuration, so that an edit of it can be noticed.

The search starts at each `_target_` and follows import statements. It reads the files without
running them, because the launcher does not import torch.
"""

from __future__ import annotations

import ast
import contextlib
import dis
import hashlib
import importlib.util
import inspect
import json
import sys
from collections import Counter, deque
from collections.abc import Iterator, Mapping
from functools import cache
from importlib.machinery import PathFinder
from importlib.metadata import Distribution
from pathlib import Path
from types import CodeType
from typing import Any

MAIN = "__main__"
INSTALLED = {"site-packages", "dist-packages"}
MOST_MODULES = 100  # of each package, since a large library can be installed from its source too
DOCUMENTED = (ast.Module, ast.ClassDef, ast.FunctionDef, ast.AsyncFunctionDef)

# A simulated sweep imports a module once, so its later jobs do not see an edit of the file.
_sources: dict[Path, bytes] = {}


def own_code(values: Mapping[str, Any]) -> dict[str, str]:
    """Return a digest of each of the user's modules that a run would use, by the module's name."""
    digests: dict[str, str] = {}
    waiting = deque(sorted(set(targets_in(values))))
    counts: Counter[str] = Counter()
    folder = Path.cwd()
    for target in waiting:
        if target.startswith(f"{MAIN}."):
            digests[target] = _digest_of_definition(target)
    task = values.get("task")
    if isinstance(task, Mapping) and task.get("script"):
        script = Path(str(task["script"]))
        if script.is_file():
            folder = script.resolve().parent
            digests[script.name], imports = _parse(script.read_bytes(), "")
            waiting.extend(imports)
        elif script.name == "-m":
            waiting.extend(f"{name}.{MAIN}" for name in (task.get("arguments") or ())[:1])
    while waiting:
        for module, file in _own_modules(waiting.popleft(), folder):
            root = module.partition(".")[0]
            if module in digests or counts[root] == MOST_MODULES:
                continue
            counts[root] += 1
            is_imported = values.get("mode") == "simulate" and module in sys.modules
            if not is_imported or file not in _sources:
                _sources[file] = file.read_bytes()
            package = module if file.stem == "__init__" else module.rpartition(".")[0]
            digests[module], imports = _parse(_sources[file], package)
            waiting.extend(imports)
    return dict(sorted(digests.items()))


def partly_read(code: Mapping[str, str]) -> list[str]:
    """Return the packages of which `own_code` has read only the modules nearest to the run."""
    counts = Counter(module.partition(".")[0] for module in code)
    return [root for root, count in counts.items() if count >= MOST_MODULES]


def reread_code(values: Mapping[str, Any]) -> list[str]:
    """Go by the files as they are now, and return the imported modules that were edited."""
    before = own_code(values)
    _sources.clear()
    return [name for name, digest in own_code(values).items() if before.get(name, digest) != digest]


def targets_in(value: Any) -> Iterator[str]:
    """Yield each `_target_` of nested settings, except those of loggers, which change no result."""
    if isinstance(value, Mapping):
        for key, inner in value.items():
            if key == "_target_":
                yield str(inner)
            elif key not in ("logger", "study"):
                yield from targets_in(inner)
    elif isinstance(value, list | tuple):
        for inner in value:
            yield from targets_in(inner)


def _own_modules(dotted: str, folder: Path) -> Iterator[tuple[str, Path]]:
    """Yield the name and file of each of the user's modules along a path like `pkg.module.Name`."""
    module, *parts = dotted.split(".")
    if module in ("", MAIN, "dd_lightning") or module in sys.stdlib_module_names:
        return
    spec = PathFinder.find_spec(module, [*sys.path, str(folder)])
    if spec is None or spec.origin is None:  # An editable installation has a finder of its own.
        with contextlib.suppress(ImportError, ValueError):
            spec = importlib.util.find_spec(module) or spec
    if spec is None:
        return
    places = [Path(place) for place in spec.submodule_search_locations or ()]
    files = {module: Path(spec.origin)} if spec.origin else {}
    for part in parts:
        module = f"{module}.{part}"
        places = [place / part for place in places]
        for place in places:
            for file in (place / "__init__.py", place.with_name(f"{place.name}.py")):
                if file.is_file():
                    files.setdefault(module, file)
    yield from ((name, file) for name, file in files.items() if _is_own(file))


def _is_own(file: Path) -> bool:
    if file.suffix != ".py" or not file.is_file():
        return False
    site = next((parent for parent in file.parents if parent.name in INSTALLED), None)
    return site is None or file in _installed_from_folders(site)


@cache
def _installed_from_folders(site: Path) -> set[Path]:
    """Return the files that `pip install FOLDER` has put into a `site-packages`."""
    files: set[Path] = set()
    for origin in site.glob("*.dist-info/direct_url.json"):
        if "dir_info" in json.loads(origin.read_bytes()):
            files.update(site / file for file in Distribution.at(origin.parent).files or ())
    return files


@cache
def _parse(source: bytes, package: str) -> tuple[str, tuple[str, ...]]:
    """Return a digest that ignores comments, docstrings and layout, and the imported names."""
    try:
        tree = ast.parse(source)
    except (SyntaxError, ValueError, RecursionError):
        return _digest(repr(source)), ()  # If the run imports this file, Python says what is wrong.
    imports: set[str] = set()
    for statement in tree.body:
        if isinstance(statement, ast.If) and _is_for_type_checkers(statement.test):
            statement.body = [ast.Pass()]
    for node in ast.walk(tree):
        if isinstance(node, DOCUMENTED) and ast.get_docstring(node) is not None:
            del node.body[0]
        elif isinstance(node, ast.Import):
            imports.update(alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            relative = "." * node.level + (node.module or "")
            with contextlib.suppress(ImportError):  # It leads out of its package.
                parent = importlib.util.resolve_name(relative, package)
                imports.update(f"{parent}.{alias.name}" for alias in node.names)
    try:
        text = ast.unparse(tree)
    except (ValueError, RecursionError):  # Python cannot print all the code that it can run.
        text = repr(source)
    return _digest(text), tuple(sorted(imports))


def _is_for_type_checkers(condition: ast.expr) -> bool:
    return "TYPE_CHECKING" in (getattr(condition, "id", ""), getattr(condition, "attr", ""))


def _digest_of_definition(target: str) -> str:
    """Return a digest of a class that a notebook has defined, and which therefore has no file.

    It covers the notebook's functions, classes and plain constants that the class refers to.
    """
    names = vars(sys.modules[MAIN])
    seen: set[int] = set()

    def describe(value: Any) -> Any:
        if isinstance(value, str | int | float | None):
            return value
        if isinstance(value, tuple):
            return [describe(item) for item in value]
        if isinstance(value, CodeType):
            return value.co_code, value.co_names, describe(value.co_consts)
        is_definition = inspect.isclass(value) or inspect.isroutine(value)
        if not is_definition or getattr(value, "__module__", None) != MAIN or id(value) in seen:
            return None
        seen.add(id(value))
        if inspect.isclass(value):
            # Python adds some dunder attributes later, for example when an object is copied.
            members = [
                (name, member)
                for name, member in vars(value).items()
                if callable(member) or not name.startswith("__")
            ]
            return describe((*value.__bases__, *members))
        function = inspect.unwrap(value)
        used = tuple(names.get(name) for name in _globals_of(function.__code__))
        defaults = (function.__defaults__, *(function.__kwdefaults__ or {}).items())
        return describe((function.__code__, defaults, used))

    return _digest(repr(describe(names.get(target.split(".")[1]))))


def _globals_of(code: CodeType) -> Iterator[str]:
    for instruction in dis.get_instructions(code):
        if instruction.opname == "LOAD_GLOBAL":
            yield instruction.argval
        elif isinstance(instruction.argval, CodeType):
            yield from _globals_of(instruction.argval)


def _digest(text: str) -> str:
    return hashlib.sha256(text.encode(errors="backslashreplace")).hexdigest()[:16]
