"""Settings of `dd-lightning syncer`: the command line, the file, and overrides, all checked."""

from __future__ import annotations

import argparse
import importlib.util
import logging
import warnings
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import yaml
from omegaconf import OmegaConf
from omegaconf.errors import OmegaConfBaseException

from dd_lightning.algorithm.checks import check_choice, refuse
from dd_lightning.errors import REPLACED, SettingError
from dd_lightning.files import local_path
from dd_lightning.protocol.config import AUTO, SyncerConfig
from dd_lightning.protocol.defaults.presets import PRESETS
from dd_lightning.records.tape import SUMMARY, TAPE
from dd_lightning.settings.yaml_files import parse_yaml, read_checked
from dd_lightning.stored.settings import FORMAT, migrate_given
from dd_lightning.syncer.flags import make_parser
from dd_lightning.syncer.folder import (
    EPOCH,
    LOCK,
    cut_file,
    list_checkpoints,
    read_manifest,
    read_started,
)
from dd_lightning.syncer.mirror import LOOK_S, Mirror, MirrorError, within
from dd_lightning.syncer.mirror_seal import code_in
from dd_lightning.syncer.opening import Past, StoredRun, open_run
from dd_lightning.syncer.resuming import continued, still_given
from dd_lightning.transport.addresses import (
    Address,
    is_loopback,
    parse_address,
    part_folder,
    parts_in,
)
from dd_lightning.transport.keys import SyncerKeys, load_syncer_keys

log = logging.getLogger(__name__)
STAY_S = 365 * 86400  # timeouts.stay with --stay


@dataclass(frozen=True, slots=True)
class SyncerSettings:
    """What one start of the syncer is told."""

    listen: str
    run_dir: Path
    resume: bool
    config: SyncerConfig
    loggers: dict[str, dict[str, Any]] = field(default_factory=dict)  # see records/loggers.py
    keys: SyncerKeys | None = None
    cut: str | None = None  # restore the whole run from this consistent cut
    given: dict[str, Any] = field(default_factory=dict)  # what `config` was made of
    mirror: Mirror | None = None
    past: Past = field(default_factory=Past)
    metrics: Address | None = None
    from_learners: bool = False  # there is no checkpoint: `ask_learners` comes first
    weights_from: tuple[str, ...] = ()  # what it has found, see `Start`
    least_epoch: int = 0  # learners have been in the one before it


def parse(argv: list[str]) -> SyncerSettings:
    """Parse and check everything; nothing is started or written.

    Raises:
        ValueError: a setting is wrong.
        OSError: the mirror is needed, and does not answer.
        SystemExit: --help.
    """
    arguments = make_parser().parse_intermixed_args(argv)
    stay = [f"timeouts.stay={STAY_S}"] if arguments.stay else []
    shard = [] if arguments.shard is None else [f"shard={arguments.shard}"]
    overrides = [*stay, *arguments.settings, *shard]
    given = _read_settings(arguments.config, overrides)
    index, count = SyncerConfig(shard=given.get("shard")).part
    fix = "To keep a copy of the run there, give it as --mirror."
    whole_run = local_path("--run-dir", arguments.run_dir, fix)
    run_dir = part_folder(whole_run, index, count)  # so that all may be given one folder
    _check_flags(arguments)
    _check_count(whole_run, count)
    if index:
        return _of_a_further_syncer(arguments, overrides, run_dir)
    run = _open(arguments, open_run(whole_run, arguments.mirror, count))
    mirror, past = run.mirror, _past_of(arguments, run)
    resume = arguments.resume or (arguments.auto_resume and bool(past.started or past.config))
    if mirror is not None:
        mirror.trusted |= code_in(given)
        if resume and past.is_mirror_ahead:
            mirror.check_code(past.mirrored)
    if resume:
        given = _read_settings(arguments.config, overrides, still_given(past))
    is_continued = resume and past.config is not None
    config = check_config(continued(past.config, given)) if is_continued else _load(given)
    keys = _load_keys(arguments.key, arguments.allow)
    _check_listen(arguments.listen, config.insecure or keys is not None)
    if keys is not None and config.insecure:
        warnings.warn("insecure: true has no effect with --key and --allow", stacklevel=2)
    _check_run_dir(run_dir, resume, past, arguments.from_learners, mirror)
    if arguments.cut is not None:
        _check_cut(run_dir, arguments.cut, past)
    was_rebuilt = resume and past.started is not None and past.started.rebuilt_ms > 0
    return SyncerSettings(
        listen=arguments.listen,
        run_dir=run_dir,
        resume=resume,
        config=config,
        loggers=_load_loggers(arguments.logger),
        keys=keys,
        cut=arguments.cut,
        given=given,
        mirror=mirror,
        past=past,
        metrics=_load_metrics(arguments.metrics),
        from_learners=(arguments.from_learners or was_rebuilt) and not is_continued,
    )


def _of_a_further_syncer(
    arguments: argparse.Namespace, overrides: list[str], run_dir: Path
) -> SyncerSettings:
    """Return the settings of a syncer after the first, which is told the run's by the first.

    It has no past of its own, so the flags for resuming, the mirror and loggers do not concern it.
    """
    started = read_started(run_dir / "syncer")
    given = _read_settings(arguments.config, overrides, started.settings if started else None)
    config = _load(given)
    keys = _load_keys(arguments.key, arguments.allow)
    _check_listen(arguments.listen, config.insecure or keys is not None)
    resume = started is not None  # so that it listens on its old ports
    metrics = _load_metrics(arguments.metrics)
    return SyncerSettings(
        arguments.listen, run_dir, resume, config, keys=keys, given=given, metrics=metrics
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
    values: Any = {} if file is None else migrate_given(_read(file))
    if isinstance(values.get("algorithm"), str):  # the same short form as on the command line
        check_choice("algorithm", values["algorithm"], PRESETS)
        values["algorithm"] = {"preset": values["algorithm"]}
    if before:
        values = OmegaConf.merge(migrate_given(before), values)
    for override in overrides:
        key, equals, value = override.partition("=")
        if not equals or not key:
            raise refuse("override", override, "key=value, such as algorithm.quorum=2")
        if key == "algorithm":
            check_choice("algorithm", value, PRESETS)
            override = f"algorithm.preset={value}"
        try:
            values = OmegaConf.merge(values, OmegaConf.from_dotlist([override]))
        except yaml.YAMLError as error:
            fix = "The value is not valid YAML. Put text in quotes, as \"KEY='TEXT'\"."
            raise refuse("override", override, "key=value", fix) from error
        except OmegaConfBaseException as error:
            fix = f"It does not fit what is there: {error}"
            raise refuse("override", override, "key=value", fix) from error
    plain = OmegaConf.to_container(OmegaConf.create(values), resolve=True)
    assert isinstance(plain, dict)  # `_read` looks
    return plain


def _load(given: dict[str, Any]) -> SyncerConfig:
    algorithm = given.get("algorithm") or {}
    if isinstance(algorithm, dict):
        algorithm = {"preset": AUTO, **algorithm}
    return check_config(SyncerConfig.load({"format": FORMAT, **given, "algorithm": algorithm}))


def check_config(config: SyncerConfig) -> SyncerConfig:
    """The same, once the classes that it names are found. Raises ValueError."""
    config.algorithm.check_names()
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
    from dd_lightning.records.loggers import check_loggers

    return check_loggers(found)


def _load_metrics(given: str | None) -> Address | None:
    if given is None:
        return None
    try:
        address = parse_address(f"tcp://{given}")
    except ValueError:
        raise refuse("--metrics", given, "HOST:PORT, as 0.0.0.0:9400") from None
    if importlib.util.find_spec("prometheus_client") is None:
        raise SettingError(
            "--metrics needs a package that is missing: pip install prometheus-client"
        )
    return address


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
            "Other machines need key files: make them with `dd-lightning keys new` and give --key "
            "and --allow; or, on a network you trust, insecure=true."
        )
        raise refuse("--listen", listen, "a loopback address", fix)


def _read(file: Path) -> Any:
    if not file.is_file():
        raise refuse("--config", str(file), "an existing YAML file")
    try:
        found = read_checked(file)
    except ValueError as error:
        raise SettingError(f"--config {error}") from error
    if not isinstance(found, dict | None):
        raise refuse("--config", str(file), "a mapping of settings")
    return found or {}


def _check_count(run: Path, count: int) -> None:
    before = parts_in(run)
    if count != before and (before > 1 or (run / TAPE).exists()):
        fix = f"That run has {before} syncers, this is one of {count} (--shard)."
        raise refuse("--run-dir", str(run), "a folder whose run has as many syncers", fix)


def _open(arguments: argparse.Namespace, run: StoredRun) -> StoredRun:
    """Return the run, unless it needs a silent mirror, or the mirror holds another history."""
    mirror, (newest, _) = run.mirror, run.own_past
    may_resume = arguments.resume or arguments.auto_resume
    if mirror is None:
        return run
    if newest is None and may_resume and not arguments.from_learners:
        try:
            return run.insisting()
        except MirrorError as error:
            raise MirrorError(
                f"--run-dir has no checkpoint, and --mirror does not answer ({error}). Try "
                "again; if the mirror is lost, give --resume --from-learners."
            ) from error
    if run.silence:
        log.warning("the mirror does not answer (%s); starting without what it holds", run.silence)
    if newest is not None and run.started is not None and run.is_mirror_of_another_run:
        allowed = f"the mirror of run {run.started.run_id}, or an empty place"
        raise refuse("--mirror", mirror.url, allowed, f"It holds run {run.mirrored.run_id}.")
    if newest is not None and run.is_superseded:
        raise SettingError(
            f"the run has gone on elsewhere since it was last started in {run.first}, {REPLACED}. "
            f"To take it over from {mirror.url}, give an empty --run-dir, and the current --allow."
        )
    return run


def _past_of(arguments: argparse.Namespace, run: StoredRun) -> Past:
    mirror, past = run.mirror, run.past()
    if mirror and past.is_mirror_ahead and arguments.auto_resume and not arguments.resume:
        _check_not_ended(mirror, past)
    return past


def _check_not_ended(mirror: Mirror, past: Past) -> None:
    """A scheduler's command may be given again for the next experiment, on a new disk."""
    if within(LOOK_S, lambda: any(map(mirror.has_ended, past.mirrored.copies[:1]))):
        allowed = "with --auto-resume, an empty place or a run that has not ended"
        fix = (
            f"Its run {past.mirrored.run_id} has ended. Give a new run another --mirror; to train "
            "that one on, give --resume."
        )
        raise refuse("--mirror", mirror.url, allowed, fix)


def _check_flags(arguments: argparse.Namespace) -> None:
    if arguments.cut is not None and (not arguments.resume or arguments.from_learners):
        raise refuse("--cut", arguments.cut, "an id together with --resume, not --from-learners")
    if arguments.from_learners and not arguments.resume:
        raise SettingError("--from-learners needs --resume.")
    if arguments.mirror is not None and not arguments.mirror.strip():
        raise refuse("--mirror", arguments.mirror, "a URL, as s3://BUCKET/RUN, or a folder")


def _check_run_dir(
    run_dir: Path, resume: bool, past: Past, from_learners: bool, mirror: Mirror | None
) -> None:
    syncer = run_dir / "syncer"
    if run_dir.exists() and not run_dir.is_dir():
        raise refuse("--run-dir", str(run_dir), "a folder, or a path where one can be made")
    if not resume and ((run_dir / TAPE).exists() or list_checkpoints(syncer)):
        fix = "To go on with that run, give --resume."
        raise refuse("--run-dir", str(run_dir), "a folder that holds no run yet", fix)
    if not resume and (run_dir / SUMMARY).exists():
        fix = f"The run would overwrite {run_dir / SUMMARY}."
        raise refuse("--run-dir", str(run_dir), f"a folder without a {SUMMARY} of yours", fix)
    if not resume and past.mirrored.run_id:
        raise SettingError(
            f"--mirror holds run {past.mirrored.run_id}; allowed: an empty place. To go "
            "on with that run, give --resume."
        )
    # some storage has a file only once it is closed, and the lock is held open
    was_started = any((syncer / name).exists() for name in (LOCK, EPOCH))
    if resume and not (was_started or past.started or past.config or from_learners):
        remedy = (
            "If its disk is lost, add the run's --mirror URL, or --from-learners"
            if mirror is None
            else "--mirror holds no run either. Check its URL; if both are lost, add "
            "--from-learners"
        )
        fix = (
            f"{remedy}: the learners train on meanwhile. Without --resume it is a new run, which "
            "they cannot join."
        )
        allowed = "with --resume, a run whose syncer was started"
        raise refuse("--run-dir", str(run_dir), allowed, fix)


def _check_cut(run_dir: Path, cut: str, past: Past) -> None:
    if not any(f"syncer/{cut_file(cut)}" in copy.files for copy in past.mirrored.copies[:1]):
        read_manifest(run_dir / "syncer", cut)
