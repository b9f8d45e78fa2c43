"""Settings of `dd-lightning syncer`: the command line, the file, and overrides, all checked."""

from __future__ import annotations

import argparse
import warnings
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NoReturn

import yaml
from omegaconf import OmegaConf
from omegaconf.errors import OmegaConfBaseException

from dd_lightning.algorithm import (
    CODECS,
    FRAGMENTERS,
    MERGE_RULES,
    check_choice,
    check_kind,
    check_outer,
    refuse,
)
from dd_lightning.protocol import AUTO, PRESETS, SyncerConfig
from dd_lightning.records import TAPE
from dd_lightning.syncer.checkpoints import read_manifest
from dd_lightning.syncer.folder import EPOCH, LOCK, list_checkpoints, read_started
from dd_lightning.transport import (
    SyncerKeys,
    is_loopback,
    load_syncer_keys,
    parse_address,
    part_folder,
    parts_in,
)
from dd_lightning.yaml_files import parse_yaml, read_yaml

STAY_S = 365 * 86400  # timeouts.stay with --stay


@dataclass(frozen=True, slots=True)
class SyncerSettings:
    """What one start of the syncer is told."""

    listen: str
    run_dir: Path
    resume: bool
    config: SyncerConfig
    loggers: dict[str, dict[str, Any]] = field(default_factory=dict)  # see report/loggers.py
    keys: SyncerKeys | None = None
    cut: str | None = None  # restore the whole run from this consistent cut
    given: dict[str, Any] = field(default_factory=dict)  # what `config` was made of


def parse(argv: list[str]) -> SyncerSettings:
    """Parse and check everything; nothing is started or written.

    Raises:
        ValueError: a setting is wrong.
        SystemExit: --help.
    """
    arguments = _parser().parse_intermixed_args(argv)
    stay = [f"timeouts.stay={STAY_S}"] if arguments.stay else []
    shard = [] if arguments.shard is None else [f"shard={arguments.shard}"]
    overrides = [*stay, *arguments.settings, *shard]
    given = _read_settings(arguments.config, overrides)
    index, count = SyncerConfig(shard=given.get("shard")).part
    run_dir = part_folder(arguments.run_dir, index, count)  # so that all may be given one folder
    began = read_started(run_dir / "syncer") if arguments.resume else None
    if began is not None:
        given = _read_settings(arguments.config, overrides, began.settings)
    config = _load(given)
    keys = _load_keys(arguments.key, arguments.allow)
    _check_listen(arguments.listen, config.insecure or keys is not None)
    if keys is not None and config.insecure:
        warnings.warn("insecure: true has no effect with --key and --allow", stacklevel=2)
    _check_count(arguments.run_dir, count)
    _check_run_dir(run_dir, arguments.resume)
    if arguments.cut is not None:
        if not arguments.resume:
            raise refuse("--cut", arguments.cut, "an id together with --resume")
        read_manifest(run_dir / "syncer", arguments.cut)
    return SyncerSettings(
        listen=arguments.listen,
        run_dir=run_dir,
        resume=arguments.resume,
        config=config,
        loggers=_load_loggers(arguments.logger),
        keys=keys,
        cut=arguments.cut,
        given=given,
    )


def load_config(file: Path | None, overrides: list[str]) -> SyncerConfig:
    """SyncerConfig from a YAML file and `key=value` overrides; `algorithm=NAME` is a preset.

    Raises:
        ValueError: the file is missing or no mapping, or a setting is wrong.
    """
    return _load(_read_settings(file, overrides))


def _read_settings(
    file: Path | None, overrides: list[str], before: Mapping[str, Any] | None = None
) -> dict[str, Any]:
    """Plain values. `before`: of the run's last start, which hold where nothing else is given."""
    values = {} if file is None else _read(file)
    if isinstance(values.get("algorithm"), str):  # the same short form as on the command line
        check_choice("algorithm", values["algorithm"], PRESETS)
        values["algorithm"] = {"preset": values["algorithm"]}
    if before:
        values = OmegaConf.merge(before, values)
    for override in overrides:
        key, equals, value = override.partition("=")
        if not equals or not key:
            raise refuse("override", override, "key=value, such as algorithm.quorum=2")
        if key == "algorithm":
            check_choice("algorithm", value, PRESETS)
            override = f"algorithm.preset={value}"
        try:
            values = OmegaConf.merge(values, OmegaConf.from_dotlist([override]))
        except (OmegaConfBaseException, yaml.YAMLError) as error:
            fix = f"It does not fit what is there: {error}"
            raise refuse("override", override, "key=value", fix) from error
    plain = OmegaConf.to_container(OmegaConf.create(values), resolve=True)
    assert isinstance(plain, dict)  # `_read` looks
    return plain


def _load(given: dict[str, Any]) -> SyncerConfig:
    algorithm = given.get("algorithm") or {}
    if isinstance(algorithm, dict):
        algorithm = {"preset": AUTO, **algorithm}
    config = SyncerConfig.load({**given, "algorithm": algorithm})
    check_outer(config.algorithm.outer)
    check_kind("merge", config.algorithm.merge, MERGE_RULES)
    check_kind("codec", config.algorithm.codec, CODECS)
    check_kind("fragmentation", config.algorithm.fragmentation, FRAGMENTERS)
    return config


def _load_loggers(given: list[str]) -> dict[str, dict[str, Any]]:
    found: dict[str, dict[str, Any]] = {}
    for one in given:
        name, _, text = one.partition("=")
        try:
            options = parse_yaml(text, name) or {}
        except ValueError as error:
            raise refuse("--logger", one, "NAME or NAME={...}", str(error)) from error
        if not isinstance(options, dict):
            raise refuse("--logger", one, "NAME or NAME={...}, such as 'aim={repo: DIR}'")
        found[name] = options
    if not found:
        return found
    from dd_lightning.records import check_loggers

    return check_loggers(found)


def _load_keys(key: Path | None, allow: Path | None) -> SyncerKeys | None:
    if key is None and allow is None:
        return None
    if key is None or allow is None:
        given, missing = ("--allow", "--key") if key is None else ("--key", "--allow")
        fix = "`dd-lightning keys new` makes syncer.key for --key and allowed.yaml for --allow."
        raise refuse(missing, None, f"a file, together with {given}", fix)
    return load_syncer_keys(key, allow)


def _check_listen(listen: str, open_to_others: bool) -> None:
    """`open_to_others`: with keys or `insecure`."""
    try:
        address = parse_address(listen)
    except ValueError:
        address = None
    if address is None or address.port > 65534:
        allowed = "tcp://HOST:PORT, which takes PORT and the one after it; port 0: any free ones"
        raise refuse("--listen", listen, allowed)
    if not open_to_others and not is_loopback(address.host):
        fix = (
            "Traffic is not encrypted: make keys with `dd-lightning keys new` and give --key and "
            "--allow; or, on a network you trust, insecure=true."
        )
        raise refuse("--listen", listen, "a loopback address", fix)


def _read(file: Path) -> Any:
    if not file.is_file():
        raise refuse("--config", str(file), "an existing YAML file")
    try:
        found = read_yaml(file)
    except ValueError as error:
        raise ValueError(f"--config {error}") from error
    if not isinstance(found, dict | None):
        raise refuse("--config", str(file), "a mapping of settings")
    return found or {}


def _check_count(run: Path, count: int) -> None:
    before = parts_in(run)
    if count != before and (before > 1 or (run / TAPE).exists()):
        fix = f"That run has {before} syncers, this is one of {count} (--shard)."
        raise refuse("--run-dir", str(run), "a folder whose run has as many syncers", fix)


def _check_run_dir(run_dir: Path, resume: bool) -> None:
    syncer = run_dir / "syncer"
    if run_dir.exists() and not run_dir.is_dir():
        raise refuse("--run-dir", str(run_dir), "a folder, or a path where one can be made")
    if not resume and ((run_dir / TAPE).exists() or list_checkpoints(syncer)):
        fix = "To go on with that run, give --resume."
        raise refuse("--run-dir", str(run_dir), "a folder that holds no run yet", fix)
    # some storage has a file only once it is closed, and the lock is held open
    if resume and not any((syncer / name).exists() for name in (LOCK, EPOCH)):
        fix = "Leave --resume out to start a run in an empty folder."
        raise refuse(
            "--run-dir", str(run_dir), "with --resume, a run whose syncer was started", fix
        )


class _Parser(argparse.ArgumentParser):
    def error(self, message: str) -> NoReturn:
        """One line, like every other wrong setting; argparse would print its usage."""
        raise ValueError(f"{self.prog}: {message} (--help lists what is allowed)")


def _parser() -> argparse.ArgumentParser:
    parser = _Parser(
        prog="dd-lightning syncer",
        description="Run the syncer of one run; learners dial in. Prints one JSON line with its "
        "address once it can be reached, and ends with the run.",
    )
    add = parser.add_argument
    add(
        "--listen",
        default="tcp://127.0.0.1:0",
        help="tcp://HOST:PORT: takes PORT and PORT+1; 0: any",
    )
    add("--run-dir", type=Path, required=True, help="folder of the run")
    add("--config", type=Path, help="YAML file of settings (the keys of SyncerConfig)")
    add("--key", type=Path, metavar="FILE", help="syncer.key of `dd-lightning keys new`")
    add("--allow", type=Path, metavar="FILE|DIR", help="allowed.yaml beside it: who may come in")
    add("--shard", metavar="K/N", help="number K (from 0) of N syncers that share the model")
    add("--resume", action="store_true", help="go on from the newest whole checkpoint")
    stay = "wait for more learners when all have left, until Ctrl-C or `dd-lightning stop`"
    add("--stay", action="store_true", help=stay)
    add("--cut", metavar="ID", help="with --resume: restore the whole run from this cut instead")
    add(
        "--logger",
        action="append",
        default=[],
        metavar="NAME[={...}]",
        help="aim, tensorboard or wandb, with settings as 'aim={repo: DIR}'; may be repeated",
    )
    add("settings", nargs="*", help="key=value, such as algorithm=short_run learners=4")
    return parser
