"""Shortens the import of Lightning, which is most of the work of a process that a test starts.

Lightning imports torchmetrics, which imports SciPy, Matplotlib and transformers if it finds them.
Here it is told that they are missing, as in a plain install; all other code still finds them.
The garbage collector also rests during the large imports, as it does in the launcher's fork server.
"""

import atexit
import gc
import os
import sys
from contextlib import contextmanager
from importlib.machinery import PathFinder, SourceFileLoader

OPTIONAL = ("scipy", "matplotlib", "transformers")


@contextmanager
def without_collections():
    if not gc.isenabled():
        yield
        return
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        gc.enable()


@contextmanager
def without_optional_packages():
    from lightning_utilities.core import imports

    def hiding(find):
        return lambda name, *rest: not name.startswith(OPTIONAL) and find(name, *rest)

    originals = imports.package_available, imports.RequirementCache
    imports.package_available, imports.RequirementCache = map(hiding, originals)
    try:
        yield
    finally:
        imports.package_available, imports.RequirementCache = originals


AROUND_IMPORT = {
    "torch": without_collections,
    "torch._dynamo": without_collections,
    "lightning": without_collections,
    "transformers": without_collections,
    "torchmetrics": without_optional_packages,
}


class QuickImports(SourceFileLoader):
    @classmethod
    def find_spec(cls, name, path=None, target=None):
        spec = PathFinder.find_spec(name, path) if name in AROUND_IMPORT else None
        if spec is None or type(spec.loader) is not SourceFileLoader:
            return None
        spec.loader = cls(name, spec.origin)
        return spec

    def exec_module(self, module):
        with AROUND_IMPORT[self.name]():
            super().exec_module(module)


def install():
    """Go just before Python's own finder, so that every other import hook keeps its turn."""
    if QuickImports not in sys.meta_path:
        sys.meta_path.insert(sys.meta_path.index(PathFinder), QuickImports)
        atexit.register(gc.unfreeze)  # or else Triton reports its frozen objects as leaks


def python_path(*folders):
    """Return a PYTHONPATH of these folders, those that it has already, and this file's folder."""
    present = os.environ.get("PYTHONPATH", "").split(os.pathsep)
    paths = [*map(str, folders), *filter(None, present), os.path.dirname(__file__)]
    return os.pathsep.join(dict.fromkeys(paths))
