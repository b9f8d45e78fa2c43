"""Which package may import which; read from the sources, without importing them."""

from __future__ import annotations

import ast
from collections.abc import Iterator
from graphlib import CycleError, TopologicalSorter
from pathlib import Path

import pytest

pytestmark = pytest.mark.unit
ROOT = Path(__file__).parents[2]
LEVELS = (  # a package may import packages of the levels above its own line
    {"algorithm", "autoload"},
    {"protocol"},
    {"records", "transport"},
    {"learner", "syncer"},
    {"commands"},
    {"lab"},
)


def parse_modules() -> dict[str, ast.Module]:
    modules = {}
    for path in (ROOT / "dd_lightning").rglob("*.py"):
        name = ".".join(path.relative_to(ROOT).with_suffix("").parts)
        modules[name.removesuffix(".__init__")] = ast.parse(path.read_text())
    return modules


MODULES = parse_modules()


def find_homes() -> dict[str, str]:
    """`package.name` to the module that defines `name`, as the packages' `__init__.pyi` say."""
    homes = {}
    for stub in (ROOT / "dd_lightning").rglob("__init__.pyi"):
        package = ".".join(stub.parent.relative_to(ROOT).parts)
        for node in ast.parse(stub.read_text()).body:
            homes |= {f"{package}.{one.name}": f"{package}.{node.module}" for one in node.names}
    return homes


HOMES = find_homes()


def imported_by(module: str) -> Iterator[str]:
    """Modules of ours that it imports anywhere: in functions and under TYPE_CHECKING, too."""
    for node in ast.walk(MODULES[module]):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names if alias.name in MODULES)
        elif isinstance(node, ast.ImportFrom):
            assert node.level == 0, f"{module} has a relative import, which this test cannot follow"
            for alias in node.names:
                name = f"{node.module}.{alias.name}"
                home = name if name in MODULES else HOMES.get(name, node.module)
                if home in MODULES:
                    yield home


IMPORTS = {module: set(imported_by(module)) - {module} for module in MODULES}


def level_of(module: str) -> int | None:
    """None: a module beside the packages, as `cli`."""
    package = module.split(".")[1] if "." in module else ""
    return next((level for level, names in enumerate(LEVELS) if package in names), None)


def test_every_package_has_a_level() -> None:
    packages = {path.parent.name for path in (ROOT / "dd_lightning").glob("*/__init__.py")}
    assert packages == set.union(*LEVELS)


def test_nothing_outside_the_lab_imports_it() -> None:
    lab = {module for module in MODULES if level_of(module) == len(LEVELS) - 1}
    wrong = {module: found for module in MODULES.keys() - lab if (found := IMPORTS[module] & lab)}
    assert wrong == {}


def test_imports_lead_only_to_lower_packages() -> None:
    wrong = [
        f"{module} imports {other}"
        for module, others in IMPORTS.items()
        for other in others
        if module.split(".")[:2] != other.split(".")[:2]
        and (own := level_of(module)) is not None
        and (its := level_of(other)) is not None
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


def test_no_modules_import_each_other_in_a_circle() -> None:
    try:
        TopologicalSorter(IMPORTS).prepare()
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
    for module, tree in parse_modules().items():
        if module.split(".")[1:2] not in (["algorithm"], ["transport"]) or module.endswith("outer"):
            continue  # an outer optimizer is made in the syncer's process
        for node in ast.walk(tree):
            if isinstance(node, ast.Call) and ast.unparse(node.func) in makes:
                named = {keyword.arg for keyword in node.keywords}
                assert "dtype" in named, f"{module}, line {node.lineno}"
