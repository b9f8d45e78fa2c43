"""Which of Lightning's two packages a process uses; neither is imported for it."""

from __future__ import annotations

import sys
from types import ModuleType

import pytest

from dd_lightning import lightnings
from dd_lightning.lightnings import PACKAGES, is_known, package_in_use, use

pytestmark = pytest.mark.unit
FIRST, SECOND = PACKAGES


@pytest.fixture(autouse=True)
def fresh_process(monkeypatch):
    """Nothing is chosen, and no Lightning is imported."""
    monkeypatch.setattr(lightnings, "_chosen", "")
    monkeypatch.setattr(sys, "modules", {"sys": sys})


def imports(package: str, file: str) -> None:
    """A module of the project that begins with `import PACKAGE as pl`."""
    sys.modules.setdefault(package, ModuleType(package))
    module = ModuleType(file.rpartition("/")[2].removesuffix(".py"))
    module.__file__ = file
    module.pl = sys.modules[package]
    sys.modules[module.__name__] = module


@pytest.mark.parametrize("package", PACKAGES)
def test_the_one_that_is_imported_is_used(package):
    assert not is_known()
    imports(package, "/project/train.py")
    assert is_known() and package_in_use() == package


@pytest.mark.parametrize(("projects", "librarys"), [PACKAGES, PACKAGES[::-1]])
def test_a_library_that_imports_the_other_does_not_count(projects, librarys):
    imports(librarys, "/venv/lib/python3.11/site-packages/library.py")
    imports(projects, "/project/train.py")
    assert package_in_use() == projects


def test_a_project_with_both_is_told_which_import_to_change():
    imports(FIRST, "/project/train.py")
    imports(SECOND, "/project/model.py")
    with pytest.raises(ValueError, match=r"/project/model\.py .*change `import pytorch_lightning`"):
        package_in_use()


def test_the_other_one_is_refused_once_one_is_in_use():
    use(SECOND)
    assert use(SECOND) == package_in_use() == SECOND
    with pytest.raises(ValueError, match=r"change `import lightning.pytorch` to `import pytorch_"):
        use(FIRST)
