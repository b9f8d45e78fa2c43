"""Which package may import which; read from the sources, without importing them."""

from __future__ import annotations

import ast
from collections.abc import Iterator
from graphlib import CycleError, TopologicalSorter
from importlib.util import resolve_name
from pathlib import Path

import pytest

pytestmark = pytest.mark.unit
ROOT = Path(__file__).parents[2]
LEVELS = (  # a package may import packages of the levels above its own line
    {"stored"},
    {"host", "settings"},
    {"algorithm", "autoload", "supervision"},
    {"protocol"},
    {"records", "transport", "hub_models"},
    {"learner", "syncer"},
    {"commands"},
    {"tasks"},
    {"experiment"},
    {"lab"},
    {"launch"},
)
ENTRIES = {"dd_lightning.lab.api"}  # like `cli`, it stands above all packages
TASK_LEVELS = (  # the same within `tasks/`
    {"data"},
    {"streaming"},
    {"text", "vision"},
    {"models", "vision_language"},
)


def find_files(pattern: str) -> dict[str, Path]:
    """By the name of the module; `tasks/` is installed as `dd_lightning.tasks`."""
    files = {}
    for folder, package in (("dd_lightning", "dd_lightning"), ("tasks", "dd_lightning.tasks")):
        for path in (ROOT / folder).rglob(pattern):
            name = ".".join([package, *path.relative_to(ROOT / folder).with_suffix("").parts])
            files[name.removesuffix(".__init__")] = path
    return files


MODULES = {name: ast.parse(path.read_text()) for name, path in find_files("*.py").items()}
PACKAGES = find_files("__init__.py").keys()


def find_homes() -> dict[str, str]:
    """`package.name` to the module that defines `name`, as the packages' `__init__.pyi` say."""
    homes = {}
    for package, stub in find_files("__init__.pyi").items():
        for node in ast.parse(stub.read_text()).body:
            if isinstance(node, ast.ImportFrom):
                homes |= {f"{package}.{one.name}": f"{package}.{node.module}" for one in node.names}
    return homes


HOMES = find_homes()


def imported_by(module: str) -> Iterator[str]:
    """Modules of ours that it imports anywhere: in functions and under TYPE_CHECKING, too."""
    for node in ast.walk(MODULES[module]):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names if alias.name in MODULES)
        elif isinstance(node, ast.ImportFrom):
            package = module if module in PACKAGES else module.rpartition(".")[0]
            source = resolve_name("." * node.level + (node.module or ""), package)
            for alias in node.names:
                name = f"{source}.{alias.name}"
                home = name if name in MODULES else HOMES.get(name, source)
                if home in MODULES:
                    yield home


IMPORTS = {module: set(imported_by(module)) - {module} for module in MODULES}


LAYERS = {"dd_lightning.": LEVELS, "dd_lightning.tasks.": TASK_LEVELS}


def package_of(module: str, top: str) -> str:
    return module.removeprefix(top).partition(".")[0]


def level_of(module: str, top: str = "dd_lightning.") -> int | None:
    """None: a module beside the packages, as `cli`."""
    levels = enumerate(() if module in ENTRIES else LAYERS[top])
    return next((level for level, names in levels if package_of(module, top) in names), None)


@pytest.mark.parametrize("top", LAYERS)
def test_every_package_has_a_level(top) -> None:
    packages = {package_of(name, top) for name in PACKAGES if name.startswith(top)}
    assert packages == set.union(*LAYERS[top])


def test_the_library_does_not_import_the_experiment_kit() -> None:
    kit = ("experiment", "lab", "launch")
    lab = {module for module in MODULES if package_of(module, "dd_lightning.") in kit}
    wrong = {module: found for module in MODULES.keys() - lab if (found := IMPORTS[module] & lab)}
    assert wrong == {}


@pytest.mark.parametrize("top", LAYERS)
def test_imports_lead_only_to_lower_packages(top) -> None:
    wrong = [
        f"{module} imports {other}"
        for module, others in IMPORTS.items()
        for other in others
        if package_of(module, top) != package_of(other, top)
        and (own := level_of(module, top)) is not None
        and (its := level_of(other, top)) is not None
        and its >= own
    ]
    assert wrong == []


def test_learners_take_lightning_from_the_package_in_use() -> None:
    source = "dd_lightning.learner.lightning"
    wrong = [
        module
        for module, tree in MODULES.items()
        if module.startswith("dd_lightning.learner") and module != source
        for node in ast.walk(tree)
        if isinstance(node, ast.Import | ast.ImportFrom)
        for name in [getattr(node, "module", None) or node.names[0].name]
        if name.partition(".")[0] in ("lightning", "pytorch_lightning", "lightning_fabric")
    ]
    assert wrong == [], f"import it from {source}, which knows both packages"


def folder_of(module: str) -> str:
    """Its package with all below it, as `dd_lightning.learner` or `dd_lightning.launch`."""
    parts = module.split(".")
    return ".".join(parts[: 3 if parts[1:2] in (["lab"], ["tasks"]) else 2])


@pytest.mark.parametrize("unit_of", [str, folder_of], ids=["modules", "packages"])
def test_no_imports_lead_in_a_circle(unit_of) -> None:
    sorter = TopologicalSorter()
    for module, others in IMPORTS.items():
        sorter.add(unit_of(module), *set(map(unit_of, others)) - {unit_of(module)})
    try:
        sorter.prepare()
    except CycleError as error:
        pytest.fail(" imports ".join(reversed(error.args[1])))


def test_the_simulator_decides_nothing_of_the_protocol() -> None:
    decides = {"protocol.rounds", "protocol.accounts", "protocol.learner_core", "algorithm.merge"}
    decides |= {"protocol.schedule", "algorithm.grace"}
    for part in ("network", "processes", "learner", "run"):
        imported = IMPORTS[f"dd_lightning.lab.simulate.{part}"]
        assert not imported & {f"dd_lightning.{name}" for name in decides}, part


def test_new_tensors_beside_training_have_a_dtype_of_their_own() -> None:
    """Under `bf16-true` Lightning changes the default for the whole process during each step."""
    makes = {f"torch.{name}" for name in ("empty", "zeros", "ones", "full", "rand", "randn")}
    for module, tree in MODULES.items():
        if module.split(".")[1:2] not in (["algorithm"], ["transport"]) or module.endswith("outer"):
            continue  # an outer optimizer is made in the syncer's process
        for node in ast.walk(tree):
            if isinstance(node, ast.Call) and ast.unparse(node.func) in makes:
                named = {keyword.arg for keyword in node.keywords}
                assert "dtype" in named, f"{module}, line {node.lineno}"
