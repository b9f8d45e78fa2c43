"""Tries an entry of `manual.json` with the installed dd_lightning.

Each function is named after a kind of entry, and raises an exception if the entry does not work.
"""

import argparse
import contextlib
import contextvars
import copy
import functools
import inspect
import io
import pkgutil
import shlex
import warnings
from pathlib import Path
from unittest import mock

from hydra import initialize_config_module
from hydra.core.global_hydra import GlobalHydra
from hydra.core.override_parser.overrides_parser import OverridesParser
from omegaconf import OmegaConf

import dd_lightning
from dd_lightning.cli import main
from dd_lightning.experiment.settings.tree import check_settings
from dd_lightning.lab.api import compose
from dd_lightning.records.tape import FIELDS
from tests.compatibility import manual

ROOT = Path(__file__).parents[2]


def fault_of(kind, entry):
    """Return why the entry does not work, or ""."""
    try:
        with warnings.catch_warnings(action="ignore"):
            KINDS[kind](entry)
    except (Exception, SystemExit) as error:
        return f"{type(error).__name__}: {error}"
    return ""


def name(entry):
    """A dotted name. It takes the parameters in its brackets, by name and in their places."""
    import lightning.pytorch  # noqa: F401 - the strategy's classes build on it

    path, bracket, shown = entry.removesuffix(")").partition("(")
    value = pkgutil.resolve_name(path)
    if not bracket:
        return
    if inspect.isclass(value) and inspect.isfunction(value.__init__):
        value = value.__init__
    signature, words = inspect.signature(value), shown.split()
    if list(signature.parameters)[:1] == ["self"]:
        words.insert(0, "self")
    end = next((index for index, word in enumerate(words) if word[0] == "*"), len(words))
    placed = [word.rstrip("=") for word in words[:end]]
    named = [word for word in words if word[0] != "*"]
    signature.bind(**{word.rstrip("="): None for word in named})
    signature.bind(**{word: None for word in named if not word.endswith("=")})
    bound = signature.bind_partial(*placed).arguments
    assert list(bound) == placed, f"it takes {list(bound)} by position"
    # A parameter that has gone would otherwise vanish in **options.
    lost = {word.strip("*=") for word in named} - set(signature.parameters)
    assert not lost, f"it has no {sorted(lost)}"
    kinds = {parameter.kind for parameter in signature.parameters.values()}
    assert "**" not in shown or inspect.Parameter.VAR_KEYWORD in kinds, "it takes no options"


@functools.cache
def flags_of(command):
    if command in ("launch", "prepare"):  # Hydra parses these, and prints a help of ours.
        printed = io.StringIO()
        with (
            mock.patch("sys.argv", []),
            contextlib.redirect_stdout(printed),
            contextlib.suppress(SystemExit),
        ):
            contextvars.copy_context().run(main, [command, "--help"])
        return printed.getvalue().split()
    asked = mock.patch.object(argparse.ArgumentParser, "print_help", autospec=True)
    with asked as print_help, contextlib.suppress(SystemExit):
        main([*command.split(), "--help"])
    return list(print_help.call_args.args[0]._option_string_actions)


def flag(entry):
    """A command, or a command and one of its flags."""
    command, dash, rest = entry.partition(" -")
    flags = flags_of(command)
    assert f"-{rest}" in flags if dash else flags, "the command has no such flag"


@functools.cache
def choices_of(group):
    with initialize_config_module("dd_lightning.conf", version_base="1.3"):
        return GlobalHydra.instance().config_loader().get_group_options(group)


def choice(entry):
    """A choice of one of Hydra's groups."""
    group, _, chosen = entry.partition("=")
    assert chosen in choices_of(group), "the group has no such choice"


composed = functools.cache(compose)


@functools.cache
def listed_keys():
    return {key for _, key, *_ in manual.keys(ROOT)}


def setting(entry):
    """Settings that `launch` accepts together. A key without a value only has to exist."""
    words = shlex.split(entry)
    given = OverridesParser.create().parse_overrides([word for word in words if "=" in word])
    values = {}
    for override in given:
        is_swept = override.is_sweep_override()
        value = next(iter(override.sweep_iterator())) if is_swept else override.value()
        values[override.get_key_element()] = value
    groups = [key for key in values if "." not in key and choices_of(key)]
    config = copy.deepcopy(composed(*(f"{group}={values.pop(group)}" for group in groups)))
    for key in (word for word in words if "=" not in word):
        parent, _, last = key.rpartition(".")
        assert last in list(OmegaConf.select(config, parent)), f"there is no {key}"
    if len(words) == 1 and words[0].startswith("+task."):
        # Only a task's class would refuse it, and the page is generated from those classes.
        assert words[0][1:].partition("=")[0] in listed_keys(), "no task takes it"
    if values:
        for key, value in values.items():
            OmegaConf.update(config, key.lstrip("+"), value, force_add=True)
        config = OmegaConf.masked_copy(config, [key for key in config if key != "hydra"])
        check_settings(OmegaConf.to_container(config, resolve=True))


def syncer_setting(entry):
    """A key of `dd-lightning syncer`."""
    assert entry in dd_lightning.SyncerConfig().to_dict(), "the syncer has no such setting"


@functools.cache
def source():
    files = [file for part in ("dd_lightning", "tasks") for file in (ROOT / part).rglob("*.py")]
    return "".join(file.read_text() for file in files)


def variable(entry):
    """An environment variable, which the source names."""
    assert entry in source(), "nothing reads or sets it"


def event(entry):
    """An event of the log, and its fields."""
    kind, *fields = entry.split()
    assert set(fields) <= set(FIELDS[kind]), f"it has no {set(fields) - set(FIELDS[kind])}"


def script(entry):
    """The path of a script."""
    assert (ROOT / entry).is_file(), "there is no such file"


@functools.cache
def digests():
    kept = [file.read_text() for file in ROOT.glob("tests/compatibility/frozen/*.py")]
    return set(map(manual.digest, [*kept, *(source for _, source in manual.programs(ROOT))]))


def program(entry):
    """A program's page and checksum. It is still in the manual, or it is a frozen script."""
    assert entry.split()[1] in digests(), "it was changed or removed"


KINDS = {
    check.__name__: check
    for check in (name, flag, choice, setting, syncer_setting, variable, event, script, program)
}
