"""On PYTHONPATH: every Python that imports torch gets the emulator's kernels right after it."""

import pathlib
import sys

import quick_imports

KERNELS = pathlib.Path(__file__).parents[1] / "kernels.py"


class AfterTorch:
    def find_spec(self, name, path=None, target=None):
        spec = quick_imports.QuickImports.find_spec(name, path) if name == "torch" else None
        if spec is not None:
            import_torch = spec.loader.exec_module

            def import_both(module):
                import_torch(module)
                kernels = {"__name__": "emulated_kernels"}
                exec(compile(KERNELS.read_text(), KERNELS, "exec"), kernels)
                kernels["install"]()

            spec.loader.exec_module = import_both
        return spec


quick_imports.install()  # Python runs only the first `sitecustomize` that it finds
sys.meta_path.insert(0, AfterTorch())
