"""What the installed release offers: names with their parameters, flags, Hydra's choices and keys.

`record.py` runs this under a release, and the tests under today's code; so it uses only what every
release has.
"""

import argparse
import contextlib
import functools
import importlib
import inspect
import zlib
from pathlib import Path
from types import FunctionType
from unittest import mock

GROUPS_WITH_KEYS = (
    "task",
    "launcher",
    "logger",
    "learner",
)  # whose choices add keys
METHODS = (FunctionType, classmethod, staticmethod, property, functools.cached_property)


def parameters(value):
    """As `a b= *args c= **kwargs`, where `=` marks a default; None if it has no signature."""
    try:
        signature = inspect.signature(value)
    except (TypeError, ValueError):
        return None
    words = []
    for one in signature.parameters.values():
        stars = {one.VAR_POSITIONAL: "*", one.VAR_KEYWORD: "**"}.get(one.kind, "")
        if one.kind is one.KEYWORD_ONLY and not any(word.startswith("*") for word in words):
            words.append("*")
        words.append(f"{stars}{one.name}{'' if one.default is one.empty else '='}")
    return " ".join(words)


def names():
    """By package, what its `__all__` lists."""
    import lightning.pytorch  # noqa: F401 - the strategy's classes build on it

    found = {}
    for package in (*packages("dd_lightning"), *packages("dd_lightning.tasks")):
        if listed := getattr(package, "__all__", None):
            values = {name: getattr(package, name) for name in sorted(listed)}
            found[package.__name__] = {
                name: parameters(value) if callable(value) else None
                for name, value in values.items()
                if not inspect.ismodule(value)
            }
    return found


def methods():
    """By exported class, the public methods and properties that it has from this package."""
    import lightning.pytorch  # noqa: F401 - the strategy's classes build on it

    found = {}
    for package in (*packages("dd_lightning"), *packages("dd_lightning.tasks")):
        for name in sorted(getattr(package, "__all__", ())):
            exported = getattr(package, name)
            bases = exported.__mro__ if inspect.isclass(exported) else ()
            own = {
                member
                for base in bases
                if base.__module__.startswith("dd_lightning")
                for member, value in vars(base).items()
                if member[0] != "_" and isinstance(value, METHODS)
            }
            if own:
                found[f"{package.__name__}.{name}"] = " ".join(sorted(own))
    return found


def packages(top):
    root = Path(importlib.import_module(top).__file__).parent
    for file in sorted(root.rglob("__init__.py")):
        yield importlib.import_module(".".join([top, *file.parent.relative_to(root).parts]))


def syncer_settings():
    """The dotted keys that `dd-lightning syncer` takes, which Hydra's files need not all have."""
    from dd_lightning import SyncerConfig

    return set(flatten(SyncerConfig().to_dict(), ""))


def flatten(values, prefix):
    for key, value in values.items():
        yield f"{prefix}{key}"
        if isinstance(value, dict):
            yield from flatten(value, f"{prefix}{key}.")


def flags(command):
    """The flags that `dd-lightning COMMAND` accepts, also those that its help does not show."""
    from dd_lightning.cli import main

    asked = mock.patch.object(argparse.ArgumentParser, "print_help", autospec=True)
    with asked as print_help, contextlib.suppress(SystemExit):
        main([*command.split(), "--help"])
    return sorted(print_help.call_args.args[0]._option_string_actions)


def choices():
    """Hydra's, as `group=choice`."""
    import dd_lightning.conf

    root = Path(dd_lightning.conf.__file__).parent
    return sorted(f"{file.parent.name}={file.stem}" for file in root.glob("*/*.yaml"))


@functools.cache
def keys(choice):
    """The dotted keys of the configuration with this choice; "": with none."""
    from hydra import compose, initialize_config_module
    from omegaconf import OmegaConf

    with initialize_config_module("dd_lightning.conf", version_base="1.3"):
        return set(flatten(OmegaConf.to_container(compose("config", choice.split())), ""))


def rounding():
    """A digest of how this torch rounds on this processor. Only where it agrees do replays."""
    import torch

    x = torch.randn(256, 8, generator=torch.Generator().manual_seed(0))
    results = (x @ x.T).softmax(1), x.T @ x, x.erf(), x.cos(), x.sum(0), (x.T @ x).inverse()
    digest = zlib.crc32(b"".join(one.numpy().tobytes() for one in results))
    return f"{torch.__version__} {torch.backends.cpu.get_cpu_capability()} {digest}"


def describe():
    """All of it, as JSON holds it."""
    from dd_lightning.cli import COMMANDS
    from dd_lightning.records.tape import FIELDS

    commands = [name for name in COMMANDS if name not in ("launch", "prepare")]  # Hydra's
    commands += ["keys new", "keys add", "keys revoke"]
    with_keys = [choice for choice in choices() if choice.startswith(GROUPS_WITH_KEYS)]
    return {
        "names": names(),
        "methods": methods(),
        "flags": {name: " ".join(flags(name)) for name in commands},
        "choices": choices(),
        "syncer": sorted(syncer_settings()),
        "tape": {event: " ".join(fields) for event, fields in FIELDS.items()},
        "keys": {"": sorted(keys(""))}
        | {choice: sorted(keys(choice) - keys("")) for choice in with_keys},
        "rounding": rounding(),
    }
