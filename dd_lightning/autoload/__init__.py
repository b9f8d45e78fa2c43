"""Installed as the top-level module `dd_lightning_autoload`, which `import torch` calls.

Torch turns any error of such an entry point into one of its own import. So this module imports
nothing of ours until it is called, and catches what goes wrong then: a file `dd_lightning.py` in
the current folder, say, must not break a program that only wants torch.
"""

import logging


def register_strategy() -> None:
    """Make the strategy's name known to Lightning, or say why that cannot be done."""
    try:
        import importlib.util

        found = importlib.util.find_spec("dd_lightning")
        if found is None or not found.submodule_search_locations:  # a user's file is not run
            raise ImportError(f"`dd_lightning` is {found and found.origin}, not the package")
        importlib.import_module("dd_lightning.registration").register_strategy()
    except Exception as error:
        logging.getLogger(__name__).warning(
            'Lightning will not know strategy="decoupled_diloco": %s: %s',
            type(error).__name__,
            error,
        )
