"""The settings of an experiment: the tree that `conf/` composes, checked before anything starts.

`check_settings` reads the composed configuration once. Most settings are fields of the structs
below; those that another package owns (`algorithm`, `timeouts`, `network`, `chaos`, `logger`,
`study`) are read by that package, `trainer` and `task` by Lightning and the task's own classes.
"""

from __future__ import annotations

import ast
import dataclasses
import functools
import math
import socket
import warnings
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path
from typing import Annotated, Any, Literal

from msgspec import Meta, Struct, to_builtins
from msgspec.structs import replace

from dd_lightning.algorithm.checks import refuse
from dd_lightning.errors import SettingError
from dd_lightning.experiment.settings.chaos import FaultPlan, RunShape
from dd_lightning.experiment.settings.network import WanProfile
from dd_lightning.experiment.settings.script_arguments import warning_of_dropped
from dd_lightning.experiment.settings.simulated import (
    JoinLeaveSchedule,
    Positive,
    Seconds,
    Simulate,
    StepTimes,
)
from dd_lightning.experiment.settings.site_settings import (
    DATA_FILES,
    OVERRIDABLE,
    SITES,
    Share,
    Site,
    sites_of,
)
from dd_lightning.experiment.settings.study import LOSS, StudyPlan
from dd_lightning.experiment.settings.syncer_settings import syncer_config, with_stored_keys
from dd_lightning.host.disks import is_on_network_disk
from dd_lightning.protocol.config import (
    AUTO,
    STAY_UNTIL_STOPPED_S,
    AlgorithmConfig,
    SyncerConfig,
    Timeouts,
)
from dd_lightning.protocol.defaults import automatic
from dd_lightning.protocol.defaults.presets import PRESETS
from dd_lightning.protocol.saving.checkpoint_interval import automatic_interval_s
from dd_lightning.records.loggers import LOGGER_KINDS, check_loggers
from dd_lightning.settings.nested import merged
from dd_lightning.settings.reading import check_keys, read_struct
from dd_lightning.transport.addresses import PORTS_A_SYNCER, all_addresses, parse_address

# -------------------------------------------------------------------------------------------------
# The tree. Defaults are in `conf/`, which also says more about each setting. Only settings that
# run folders of an earlier version lack have one here.


LAST = "last"  # launcher.resume: from the newest checkpoints
GROUPS = ("ddp", "fsdp", "fsdp2")  # learner.name: learners of several ranks
LEARNER_BYTES_A_PARAMETER = 12  # in a learner's checkpoint: a weight and Adam's two moments
AtLeast1 = Annotated[int, Meta(ge=1)]
# fmt: off
Precision = Literal[
    "32-true", "bf16-mixed", "bf16-true", "16-mixed", "16-true", "64-true", "transformer-engine",
    "transformer-engine-float16", "64", "32", "16", "bf16", 64, 32, 16,
]  # of Lightning's Trainer
# fmt: on


def parse_listen(listen: str, is_local: bool = True) -> tuple[str, int]:
    """Host and port of `tcp://HOST:PORT`.

    Raises:
        ValueError: it does not look like that, or `is_local` and the host is no loopback address.
    """
    host, _, port = listen.removeprefix("tcp://").rpartition(":")
    if not listen.startswith("tcp://") or not host or not port.isdigit() or int(port) > 65535:
        raise refuse("launcher.listen", listen, "tcp://HOST:PORT, as tcp://127.0.0.1:0")
    if is_local and not host.startswith("127."):
        raise refuse(
            "launcher.listen",
            listen,
            "an address 127.x.x.x, since the launcher runs everything on this machine",
            "For other hosts use launcher=sites, or start `dd-lightning syncer` there.",
        )
    return host, int(port)


class Launcher(Struct, frozen=True, kw_only=True):
    """`launcher.*`: where the processes of a run live, and how they are started."""

    name: Literal["local", "slurm", "ray", "sites"]
    listen: str  # of the syncer; port 0: any free one
    keys: bool  # encrypt every channel, with keys made in the run folder
    threads_per_process: AtLeast1
    step_floor_s: Seconds  # a learner's step takes at least so long, by sleeping
    step_log: bool  # each learner writes steps.csv
    max_restarts: Annotated[int, Meta(ge=0)] | Literal["auto"]  # of each process
    restart_after_s: Seconds  # from the death of a process to its next start
    resume: str | None = None  # last, or the id of a cut
    mirror: str | None = None  # the syncer's --mirror
    recovery_key: str | None = None  # the file that opens the mirror's copy of settings and keys
    metrics: str | None = None  # the syncer's --metrics
    queue_s: Seconds = 0.0  # a learner that is queued again is waited for so long
    wait: bool = True  # watch the run to its end
    setup: str = ""  # lines of shell before each process
    syncer: dict[str, Any] | None = None  # options of the engine, for the syncer's job
    learner: dict[str, Any] | None = None  # the same for each learner's
    parameters: AtLeast1 | None = None  # of the model; the syncer's job asks for what they need
    frozen_parameters: Annotated[int, Meta(ge=0)] | None = None  # that learners hold beside those
    sites: dict[str, Any] | None = None  # by name, as `with_sites` has made them
    ranks: dict[str, Any] | None = None  # an explicit `learner.devices`; the launcher notes it
    address: str | None = None  # that sites dial
    other_syncers: list[str] | None = None  # addresses of those after the first, on other machines
    ssh_command: str = "ssh"  # with its options
    changed: tuple[str, ...] = ()  # the settings that resumes have changed; the launcher notes them

    @property
    def is_local(self) -> bool:
        """Whether this launcher's machine runs everything."""
        return self.name == "local"

    @property
    def is_cluster(self) -> bool:
        """Whether an engine runs the syncer too, in a folder that all machines share."""
        return self.name in ("slurm", "ray")

    def __post_init__(self) -> None:
        parse_listen(self.listen, self.is_local)
        if (self.name == SITES) != bool(self.sites):
            raise refuse("launcher.sites", self.sites, "names under launcher=sites, else none")
        if self.sites and not self.keys:
            raise refuse("launcher.keys", False, "true under launcher=sites: a key names its site")
        if not self.is_cluster and (self.syncer, self.learner, self.parameters) != (None,) * 3:
            raise SettingError(
                "launcher.parameters, launcher.syncer and launcher.learner are options of a "
                "cluster's engine; allowed: with launcher=slurm or launcher=ray."
            )
        if self.frozen_parameters is not None and not self.parameters:
            allowed = "a number only beside launcher.parameters, which counts the trained ones"
            raise refuse("launcher.frozen_parameters", self.frozen_parameters, allowed)
        if not self.is_local and self.resume not in (None, LAST):
            fix = "For a distributed checkpoint, start the processes yourself (docs/operating.md)."
            raise refuse("launcher.resume", self.resume, "null or last on a cluster", fix)
        if self.resume is not None and not self.resume.isidentifier():
            allowed = "null, last, or an id that `dd-lightning checkpoint` has printed, as c1"
            raise refuse("launcher.resume", self.resume, allowed)


class Learner(Struct, frozen=True, kw_only=True):
    """`learner.*`: what one learner is."""

    name: Literal["single", "ddp", "fsdp", "fsdp2"]
    devices: AtLeast1  # ranks of a learner
    overrides: dict[int | str, Any] | None = None  # settings that differ, by learner
    step_floor_s: Seconds | None = None  # None: launcher.step_floor_s
    validate_global: bool = False  # a learner's validation also evaluates the newest global model
    share: Share | None = None  # of a site; None: by its data slot
    # shard | seed | none: how the data of your own task is divided (docs/own_tasks.md)
    data: Literal["shard", "seed", "none"] | None = None
    # With false, all learners, or all members of the baseline, draw the same random numbers.
    own_randomness: bool = True


class Budget(Struct, frozen=True, kw_only=True):
    """`budget.*`"""

    tokens: AtLeast1 | None  # the run ends when so many have been merged


class Evaluate(Struct, frozen=True, kw_only=True):
    """`evaluate.*`"""

    every_s: Positive
    accelerator: Literal["auto", "cpu"] = "auto"
    timeout_s: Positive = 3600.0  # for the last evaluation, once everyone else has ended
    points: Annotated[int, Meta(ge=0, le=1000)] | None = None  # further ones, in a simulated run


class Checkpoint(Struct, frozen=True, kw_only=True):
    """`checkpoint.*`: aliases of the syncer's settings, which `SyncerConfig` declares and checks.
    Learners follow `every_s` too."""

    every_s: Positive | Literal["auto"]
    keep: Any
    history: Any = None
    keep_every_tokens: Any = None
    mirror_every_s: Any = None

    def learner_interval_s(self, parameters: float = 0) -> float:
        """Return the seconds between the checkpoints of a learner with so many parameters."""
        if isinstance(self.every_s, str):
            return automatic_interval_s(LEARNER_BYTES_A_PARAMETER * parameters)
        return self.every_s


class TrainerArguments(Struct, frozen=True, kw_only=True):
    """`trainer.*`, as far as it is checked before Lightning is there; Lightning checks it again."""

    max_steps: AtLeast1
    accelerator: Literal["auto", "cpu", "cuda", "gpu", "mps", "tpu"] = "auto"
    precision: Precision | None = None
    gradient_clip_val: Annotated[float, Meta(ge=0)] | None = None
    accumulate_grad_batches: AtLeast1 = 1
    log_every_n_steps: Annotated[int, Meta(ge=0)] = 50
    deterministic: bool | Literal["warn"] | None = None


def check_trainer(arguments: Mapping[str, Any]) -> None:
    """Raise ValueError for a setting of the Trainer that is wrong for certain."""
    known = TrainerArguments.__struct_fields__
    read_struct(TrainerArguments, {k: v for k, v in arguments.items() if k in known}, "trainer.")
    if arguments.keys() - known:
        check_keys(arguments, trainer_parameters(), "trainer.")


@functools.cache
def trainer_parameters() -> list[str]:
    """Names of the arguments of Lightning's Trainer, read from its file: to import it takes
    seconds."""
    (folder,) = find_spec("lightning").submodule_search_locations or ()
    tree = ast.parse((Path(folder) / "pytorch" / "trainer" / "trainer.py").read_text("utf-8"))
    bodies = [one.body for one in tree.body if getattr(one, "name", "") == "Trainer"]
    (begin,) = [one for body in bodies for one in body if getattr(one, "name", "") == "__init__"]
    return [one.arg for one in begin.args.kwonlyargs]


class Experiment(Struct, frozen=True, kw_only=True):
    """The whole configuration. Mappings are checked where they are used."""

    mode: Literal["processes", "simulate"]
    learners: Annotated[int, Meta(ge=1, le=200)]  # each has a loopback address of its own
    seed: Annotated[int, Meta(ge=0)]
    task: dict[str, Any]
    algorithm: dict[str, Any]
    network: dict[str, Any]
    chaos: dict[str, Any]
    launcher: Launcher
    logger: dict[str, Any] | None
    learner: Learner
    trainer: dict[str, Any]
    budget: Budget
    timeouts: dict[str, Any] | None
    evaluate: Evaluate
    checkpoint: Checkpoint
    simulate: Simulate
    study: dict[str, Any] | None = None
    objective: str | list[str] = LOSS
    merge_threads: Any = None  # an alias of syncer.merge_threads
    syncer: dict[str, Any] | None = None  # see syncer_settings.py
    syncers: AtLeast1 = 1
    format: int = 2

    def __post_init__(self) -> None:
        check_trainer(self.trainer)
        others = self.launcher.other_syncers or ()
        if others and (self.launcher.name != SITES or len(others) != self.syncers - 1):
            allowed = f"under launcher=sites, tcp://HOST:PORT of {self.syncers - 1} (syncers - 1)"
            raise refuse("launcher.other_syncers", others, allowed)
        for address in others:
            parse_address(address)
        if self.launcher.address is not None:
            all_addresses(self.launcher.address, self.syncers)
        if self.is_script:
            self._check_script()
        else:
            self._check_classes()
        if self.is_script and not isinstance(words := self.task.get("arguments", []), list | tuple):
            raise refuse("task.arguments", words, "a list with one word in each, as [--lr, 0.1]")
        learner = self.learner
        if self.mode == "simulate" and learner.name in GROUPS:
            fix = "Simulate single learners with the batches of a whole group instead."
            allowed = "single under mode=simulate, where a learner is a thread"
            raise refuse("learner", learner.name, allowed, fix)
        if learner.name not in GROUPS and learner.devices != 1:
            fix = f"For more, choose learner={' or '.join(GROUPS)}."
            raise refuse("learner.devices", learner.devices, "1 under learner=single", fix)
        if learner.validate_global and self.trainer.get("limit_val_batches") == 0:
            raise SettingError(
                "learner.validate_global is True, but trainer.limit_val_batches is 0, so that "
                "learners never validate; allowed: false, or trainer.limit_val_batches=1.0 with "
                "trainer.val_check_interval."
            )
        if learner.step_floor_s is None:
            return
        if self.mode == "simulate":
            allowed = "null under mode=simulate, where simulate.speeds says who is slow"
            raise refuse("learner.step_floor_s", learner.step_floor_s, allowed)
        if learner.step_floor_s < self.launcher.step_floor_s:  # faults are planned by the least
            allowed = f"at least launcher.step_floor_s = {self.launcher.step_floor_s:g}, or null"
            raise refuse("learner.step_floor_s", learner.step_floor_s, allowed, "Lower that one.")

    def _check_classes(self) -> None:
        for part in ("module", "data"):
            found = self.task.get(part)
            if not isinstance(found, Mapping) or "_target_" not in found:
                raise SettingError(
                    f"task.{part}._target_ is missing; allowed: the dotted path of a class."
                )

    def _check_script(self) -> None:
        script = self.task["script"]
        is_there = isinstance(script, str) and (self.launcher.sites or Path(script).is_file())
        if script != "-m" and not is_there:
            raise SettingError(
                f"there is no program {script!r} in {Path.cwd()}; give its path, or -m MODULE."
            )
        if self.mode == "simulate":
            allowed = "processes for a script, which may do anything at any time"
            fix = "For virtual time make its module a task: docs/extending.md."
            raise refuse("mode", self.mode, allowed, fix)

    @property
    def is_script(self) -> bool:
        """Whether learners run a program of the user's own."""
        return "script" in self.task

    @property
    def max_steps(self) -> int | None:
        """Of a learner; None where only its program knows."""
        return None if self.is_script else self.trainer["max_steps"]

    @property
    def num_data_slots(self) -> int:
        """Parts into which the learners' data is divided."""
        return self.algorithm.get("max_learners") or self.learners

    @property
    def evaluator_accelerator(self) -> str:
        """`cpu` where training or evaluation asks for that; else `auto`."""
        return "cpu" if self.trainer.get("accelerator") == "cpu" else self.evaluate.accelerator

    @property
    def step_floor_s(self) -> float:
        """The shortest step of this learner."""
        own = self.learner.step_floor_s
        return self.launcher.step_floor_s if own is None else own


# -------------------------------------------------------------------------------------------------
# Settings that differ between learners (`learner.overrides`).


def learner_values(values: Mapping[str, Any], learner: str) -> dict[str, Any]:
    """The configuration of one learner: the run's, with its `learner.overrides` merged in."""
    overrides = values["learner"].get("overrides") or {}
    own = {str(key): value for key, value in overrides.items()}.get(learner) or {}
    return merged(values, own)


def data_files(values: Mapping[str, Any]) -> list[Any]:
    """What a learner's configuration trains on; equal for learners that have the same files."""
    return [values["task"]["data"].get(key) for key in DATA_FILES]


def data_share(values: Mapping[str, Any], learner: str, slot: int, slots: int) -> tuple[int, int]:
    """Which part of its files a learner reads, and of how many parts.

    Files are divided among the learners that have the same ones: a region's own are read whole.

    Args:
        values: of the whole run.
        slot: the learner's data slot, one of `slots`.
    """
    if share := values["learner"].get("share"):
        return share["index"], share["count"]
    if not (overrides := values["learner"].get("overrides")):
        return slot, slots
    own = data_files(learner_values(values, learner))
    same = [one for one in range(slots) if data_files(learner_values(values, str(one))) == own]
    names = [one for one in map(str, overrides) if data_files(learner_values(values, one)) == own]
    if not same and learner in names:  # only learners with names have these files
        return names.index(learner), len(names)
    if slot not in same:  # a newcomer in the slot of a learner with other files
        same = sorted([*same, slot])
    return same.index(slot), len(same)


def is_streamed(values: Mapping[str, Any]) -> bool:
    """Whether the task's data is one of ours that takes `train=False` and `validation=False`."""
    target = (values["task"].get("data") or {}).get("_target_", "")
    return target.startswith("dd_lightning.tasks.streaming.")


def with_order(values: Mapping[str, Any], order: str) -> dict[str, Any]:
    """Give streamed data this `order`, unless it has one. Every new run stores one, so a run's
    configuration without it is of 0.2.0, which read in the sequential order."""
    if not is_streamed(values) or "order" in values["task"]["data"]:
        return dict(values)
    return merged(values, {"task": {"data": {"order": order}}})


def at_home(values: Mapping[str, Any]) -> Mapping[str, Any]:
    """The configuration as the syncer's machine builds the task: where only sites train, it needs
    no other files than those of `task.data.validation`."""
    is_home = (values.get("launcher") or {}).get("name") == SITES
    if is_home and is_streamed(values) and values["task"]["data"].get("validation"):
        return merged(values, {"task": {"data": {"train": False}}})
    return values


def check_site(values: Mapping[str, Any], name: str, site: Site) -> None:
    """Raise SettingError where a site's settings do not fit the experiment's."""
    try:
        if site.address is not None:
            all_addresses(site.address, values.get("syncers", 1))
        check_keys(site.task, values["task"], "task.")
        for part in site.task.keys() & {"data", "module"}:
            if isinstance(site.task[part], Mapping):
                unlisted = ["encoding"] if part == "data" and is_streamed(values) else []
                check_keys(site.task[part], [*values["task"][part], *unlisted], f"task.{part}.")
        own = site.applied_to(values)
        is_script = read_struct(Experiment, own).is_script
        if dropped := warning_of_dropped(f"site {name}", values["task"], own["task"]):
            _warn(f"{dropped}.")
        if is_script and site.learner.keys() & {"name", "devices"}:
            _warn(
                f"site {name}: `learner` starts no ranks of a script; its Trainer or torchrun does."
            )
        if is_script and site.trainer:
            fix = "Give the site task.arguments instead."
            raise refuse("trainer", site.trainer, "none for a script, which has its own", fix)
    except SettingError as error:
        raise SettingError(f"site {name}: {error}") from error


def _check_overrides(values: Mapping[str, Any], overrides: Mapping[int | str, Any]) -> None:
    names = [one for one in map(str, overrides) if one[:1].isalpha()]
    check_keys(overrides, [*map(str, range(values["learners"])), *names], "learner.overrides.")
    if names:
        _warn(
            f"learner.overrides of {', '.join(names)}: no effect unless `dd-lightning learner` "
            "starts one of that name. This launcher's learners have numbers."
        )
    for learner, own in overrides.items():
        name = f"learner.overrides.{learner}"
        if not isinstance(own, Mapping):
            raise refuse(name, own, f"a mapping of {', '.join(OVERRIDABLE)} settings")
        check_keys(own, OVERRIDABLE, f"{name}.")
        its_values = learner_values(values, str(learner))
        try:
            read_struct(Experiment, its_values)
        except ValueError as error:
            raise SettingError(f"{name}: {error}") from error
        if dropped := warning_of_dropped(f"learner {learner}", values["task"], its_values["task"]):
            _warn(f"{dropped}.")
        data, own_data = values["task"].get("data", {}), own.get("task", {}).get("data", {})
        if "train" in own_data and data.get("validation") is None:
            fix = "What is held out of task.data.train may be among that learner's files."
            raise refuse("task.data.validation", None, f"files, since {name} has a `train`", fix)


# -------------------------------------------------------------------------------------------------
# `algorithm=data_parallel`: the simulated baseline, which has no syncer and no protocol.


DATA_PARALLEL = "data_parallel"


class DataParallel(Struct, frozen=True):
    """Settings of `algorithm` that only a data-parallel run has.

    An elastic run goes on without members that are lost, and takes them back. Another one stands
    still until everybody is back, and goes on from its last checkpoint.
    """

    elastic: bool
    downscale_s: Seconds  # elastic: everybody stands still so long when a member is lost
    upscale_s: Seconds  # elastic: and so long when members come back

    @classmethod
    def of(cls, values: Mapping[str, Any]) -> DataParallel:
        """From a run's configuration."""
        own = {key: values["algorithm"][key] for key in cls.__struct_fields__}
        return read_struct(cls, own, "algorithm.")


def is_data_parallel(values: Mapping[str, Any]) -> bool:
    """Whether the configuration has algorithm=data_parallel."""
    algorithm = values.get("algorithm")
    return isinstance(algorithm, Mapping) and algorithm.get("preset") == DATA_PARALLEL


def _protocol_settings(values: Mapping[str, Any]) -> dict[str, Any]:
    """`algorithm.*` for the syncer's configuration; of a data-parallel run a stand-in."""
    if not is_data_parallel(values):
        return values["algorithm"]
    own = {"max_learners": values["algorithm"]["max_learners"]}
    return to_builtins(AlgorithmConfig()) | PRESETS["diloco"].values | own | {"preset": "diloco"}


def _check_data_parallel(values: dict[str, Any]) -> dict[str, Any]:
    """The configuration without the settings of `algorithm` that have no effect here.

    `conf/algorithm/data_parallel.yaml` has those of diloco too, so that a sweep over algorithms
    may set them.
    """
    algorithm, own = values["algorithm"], DataParallel.__struct_fields__
    check_keys(algorithm, (*own, *AlgorithmConfig.__struct_fields__), "algorithm.")
    if values["mode"] != "simulate":
        raise SettingError(
            "algorithm is 'data_parallel'; allowed: under mode=simulate, where it is the baseline. "
            "For real processes use Lightning's own: Trainer(strategy='ddp')."
        )
    DataParallel.of(values)
    if overrides := values["learner"].get("overrides"):
        raise SettingError(
            f"learner.overrides is {overrides!r}; allowed: null under algorithm=data_parallel, "
            "whose members make the same step of one model. Speeds differ by simulate.speeds."
        )
    if (resume := values["launcher"].get("resume")) is not None:
        raise SettingError(
            f"launcher.resume is {resume!r}; allowed: null under algorithm=data_parallel. Run it "
            "again: the same seed gives the same run."
        )
    ignored = [
        f"algorithm.{name}"
        for name, default in _protocol_settings(values).items()
        if name != "preset" and algorithm.get(name, default) != default
    ]
    ignored += [f"simulate.{name}" for name in ("joins", "leaves") if values["simulate"].get(name)]
    if ignored:
        _warn(f"{', '.join(ignored)}: no effect under algorithm=data_parallel.")
    return values | {"algorithm": {key: algorithm[key] for key in ("preset", *own, "max_learners")}}


def _check_data_parallel_faults(kinds: frozenset[str]) -> None:
    if wrong := sorted(kinds & {"poison", "corrupt"}):
        raise SettingError(
            f"chaos has faults of kind {', '.join(wrong)}; allowed under algorithm=data_parallel: "
            "kill, pause, slow, partition, flap, bandwidth."
        )
    for kind in sorted(kinds & {"kill_syncer", "full_disk"}):
        _warn(f"chaos: {kind} has no effect under algorithm=data_parallel, which has no syncer.")


# -------------------------------------------------------------------------------------------------
# From the composed configuration to checked settings.


NO_NETWORK = {"name": "none", "regions": ["local"], "syncer_region": "local"}
CSV = "csv"  # written by the learners; all other loggers by the syncer's process
ENOUGH_RESTARTS = 20  # launcher.max_restarts=auto, where chaos kills
LAST_REPORTS_S = 60.0  # a site sends its last data account after its learner has left


@dataclass(frozen=True, slots=True)
class Settings:
    """A checked experiment.

    Args:
        values: the resolved configuration as plain values, for tasks and for `config.yaml`.
        experiment: the same, typed.
        syncer, network, faults: what `algorithm` and `timeouts`, `network`, `chaos` mean.
        by_size: the settings of `algorithm` that `auto` has chosen for a task as for a small model.
    """

    values: dict[str, Any]
    experiment: Experiment
    syncer: SyncerConfig
    network: WanProfile
    faults: FaultPlan
    by_size: tuple[str, ...] = ()

    def for_model(self, parameters: float) -> Settings:
        """Return the settings for so many trained parameters (0: unknown).

        If the fragments may depend on the GPU, `by_size` is left open until a learner joins.
        """
        syncer, smallest = self.syncer, min(self.syncer.gpu_memory, automatic.SMALL_GPU_BYTES)
        needed = automatic.fragments_for(syncer.max_steps, parameters, smallest)
        if not self.by_size or (parameters and needed == syncer.algorithm.fragments):
            return self
        open_values = dict.fromkeys(self.by_size, AUTO)
        algorithm = automatic.with_values(self.values["algorithm"], open_values)
        values = self.values | {"algorithm": algorithm}
        syncer = replace(syncer, undecided=self.by_size)
        return dataclasses.replace(self, values=values, syncer=syncer, by_size=())

    def syncer_for(self, parameters: float) -> SyncerConfig:
        """Return the settings that the syncer will choose for so many trained parameters."""
        return self.for_model(parameters).syncer.for_steps(None, parameters)

    @property
    def launcher(self) -> Launcher:
        """`launcher.*`"""
        return self.experiment.launcher

    @property
    def proxied(self) -> bool:
        """Whether learners reach the syncer through the proxy."""
        return self.network.needs_proxy or self.faults.needs_proxy

    @property
    def learner_ids(self) -> list[str]:
        """ "0" to "M-1", or the names of the planned sites."""
        return list(self.syncer.planned or map(str, range(self.experiment.learners)))

    @property
    def syncers_here(self) -> int:
        """How many syncers run on the machine of the first. On a cluster each has its own job."""
        is_alone = self.launcher.is_cluster or self.launcher.other_syncers
        return 1 if is_alone else self.experiment.syncers

    @property
    def max_restarts(self) -> int:
        """How often each process may be started again."""
        given = self.launcher.max_restarts
        if given == "auto":
            return ENOUGH_RESTARTS if self.faults.kills or not self.launcher.is_local else 0
        return given

    @property
    def restart_after_s(self) -> float:
        """From the death of a process to its next start; in virtual time, until it is back."""
        if self.experiment.mode == "simulate":
            return self.experiment.simulate.restart_s
        return self.launcher.restart_after_s

    @property
    def loggers(self) -> dict[str, dict[str, Any]]:
        """The loggers that the syncer's process writes, with their settings."""
        return {name: own for name, own in self.values["logger"].items() if name != CSV}

    @property
    def resume(self) -> str | None:
        """`last` or a cut's id, where an existing run is continued."""
        return self.launcher.resume

    @property
    def cut(self) -> str | None:
        """The cut's id, where the run continues from one."""
        return None if self.resume == LAST else self.resume


def check_settings(values: Mapping[str, Any]) -> Settings:
    """Settings from a resolved configuration; ValueError, with a message for the user, where one is
    wrong. Nothing is started."""
    values = with_stored_keys(values)
    is_baseline = is_data_parallel(values)
    if is_baseline:
        values = _check_data_parallel(values)
    trainer = values.get("trainer")
    is_auto = isinstance(trainer, Mapping) and trainer.get("accelerator", "auto") == "auto"
    if is_auto and values.get("mode") == "simulate":  # the same sums on every machine
        values["trainer"] = {**values["trainer"], "accelerator": "cpu"}
    experiment = read_struct(Experiment, values)
    _check_overrides(values, experiment.learner.overrides or {})
    for name, site in sites_of(values).items():
        check_site(values, name, site)
    if experiment.launcher.is_local:
        here = 1 if experiment.launcher.other_syncers else experiment.syncers
        _check_port_is_free(*parse_listen(experiment.launcher.listen), here)
    values["logger"] = _check_loggers(experiment.logger or {})
    if experiment.launcher.resume is None:
        values["logger"] = _without_aim_on_a_network_disk(values["logger"], experiment.launcher)
    if experiment.mode == "simulate":
        JoinLeaveSchedule.from_config(values)
    for sentence in _without_effect(experiment):
        _warn(sentence)
    read_struct(StudyPlan, experiment.study, "study.")
    network = WanProfile.from_config(experiment.network)
    faults = FaultPlan.load(experiment.chaos, run_shape(values))
    if is_baseline:
        _check_data_parallel_faults(faults.kinds)
    if not experiment.launcher.is_local:
        _check_cluster(experiment, faults.kinds)
        if network.needs_proxy:
            _warn(
                f"network={network.name} has no effect under launcher={experiment.launcher.name}: "
                "the cluster's own network is between the machines."
            )
            network = WanProfile.from_config(NO_NETWORK)
    syncer = syncer_config(
        values,
        algorithm=_protocol_settings(values),
        planned=list(experiment.launcher.sites or ())[: experiment.learners],
        proxied=network.needs_proxy or faults.needs_proxy,
    )
    syncer.algorithm.check_names()
    gpus = [site.own_gpus.memory_gb for site in sites_of(values).values() if site.own_gpus]
    if gpus and syncer.gpu_memory_gb is None:
        syncer = replace(syncer, gpu_memory_gb=float(min(gpus)))
    by_size: tuple[str, ...] = ()
    if syncer.max_steps and not experiment.is_script:  # `config.yaml` gets numbers, for a replay
        stands_for = experiment.simulate.parameters if experiment.mode == "simulate" else None
        by_size, syncer = syncer.undecided, syncer.for_steps(None, stands_for or 0)
    if experiment.syncers > (fragments := syncer.algorithm.fragments):
        allowed = f"at most algorithm.fragments = {fragments}, since each merges whole fragments"
        raise refuse("syncers", experiment.syncers, allowed)
    if faults.kinds and faults.settings.not_before == "first_checkpoint":  # they are planned by it
        syncer = replace(syncer, checkpoint_every_s=syncer.least_checkpoint_s)
    if not is_baseline:
        values["algorithm"] = _as_decided(values["algorithm"], syncer)
    settings = Settings(values, experiment, syncer, network, faults, by_size)
    if own := _own_timeouts(settings):
        values["timeouts"] = {**(values["timeouts"] or {}), **own}
        syncer = replace(syncer, timeouts=replace(syncer.timeouts, **own))
    return dataclasses.replace(settings, syncer=syncer)


def _as_decided(algorithm: Mapping[str, Any], syncer: SyncerConfig) -> dict[str, Any]:
    """`algorithm.*` with what `auto` came to; a program's own number of steps is not known yet."""
    if syncer.undecided:
        return dict(algorithm)
    names = ("fragments", "sync_every", "outer")
    return {**algorithm, **{name: getattr(syncer.algorithm, name) for name in names}}


def run_shape(values: Mapping[str, Any]) -> RunShape:
    """What a fault plan must fit, from a resolved configuration."""
    experiment = read_struct(Experiment, values)
    is_virtual, step_floor_s = experiment.mode == "simulate", experiment.launcher.step_floor_s
    if is_virtual:
        step_floor_s = StepTimes.from_config(values["simulate"]).least_s(experiment.learners)
    return RunShape(
        learners=tuple(str(index) for index in range(experiment.learners)),
        seed=experiment.seed,
        max_steps=math.inf if experiment.max_steps is None else experiment.max_steps,
        step_floor_s=step_floor_s,
        first_checkpoint_s=experiment.checkpoint.learner_interval_s(),
        virtual=is_virtual,
        syncers=experiment.syncers,
    )


def name_aim_experiment(values: dict[str, Any], experiment: str | None) -> dict[str, Any]:
    """The configuration with the launched experiment's name as `logger.aim.experiment`, if null."""
    aim = (values["logger"] or {}).get("aim")
    if experiment is None or not isinstance(aim, dict) or aim.get("experiment") is not None:
        return values
    return {**values, "logger": {**values["logger"], "aim": {**aim, "experiment": experiment}}}


def _check_port_is_free(host: str, port: int, syncers: int) -> None:
    """Each syncer takes two ports, from this one on."""
    for one in range(port, port + PORTS_A_SYNCER * syncers) if port else ():
        with socket.socket() as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            try:
                probe.bind((host, one))
            except OSError as error:
                raise SettingError(
                    f"launcher.listen is 'tcp://{host}:{port}', but port {one} cannot be listened "
                    f"on ({error.strerror}); allowed: a port that is free like the one after it, "
                    "or 0 for any."
                ) from error


def _check_cluster(experiment: Experiment, faults: frozenset[str]) -> None:
    name = experiment.launcher.name
    if experiment.mode == "simulate":
        raise refuse("mode", "simulate", f"processes under launcher={name}", "Use launcher=local.")
    if faults:
        fix = "Kill a job instead, as with `scancel --signal=KILL`."
        raise refuse("chaos", ", ".join(sorted(faults)), f"none under launcher={name}", fix)


def _check_loggers(loggers: Mapping[str, Any]) -> dict[str, dict[str, Any]]:
    """`logger`, with the defaults of what is not given."""
    named = [key for key, own in loggers.items() if isinstance(own, Mapping) and "_target_" in own]
    check_keys(loggers, (CSV, *LOGGER_KINDS, *named), "logger.")
    own = {CSV: loggers[CSV]} if CSV in loggers else {}
    check_keys(own.get(CSV) or {}, ("flush_logs_every_n_steps", "prefix"), "logger.csv.")
    return own | check_loggers({name: loggers[name] for name in loggers if name != CSV})


def _without_aim_on_a_network_disk(
    loggers: dict[str, dict[str, Any]], launcher: Launcher
) -> dict[str, dict[str, Any]]:
    """Aim's repository is a database that needs a local disk. By default it is in the current
    folder, which on a cluster all nodes share."""
    if loggers.get("aim", {}).get("repo") != ".":
        return loggers
    if not launcher.is_cluster and not is_on_network_disk(Path.cwd()):
        return loggers
    _warn(
        f"Aim is left out: its repository would be in {Path.cwd()}, which other machines share. "
        "Set logger.aim.repo to a folder on the syncer's own disk, or to aim://HOST:PORT."
    )
    return {name: own for name, own in loggers.items() if name != "aim"}


def _without_effect(experiment: Experiment) -> Iterator[str]:
    """A sentence for each setting of `simulate` that does nothing, or that another one replaces."""
    given = experiment.simulate
    changed = [
        name
        for name in ("speeds", "trace", "joins", "leaves", "parameters")
        if getattr(given, name)
    ]
    changed += [] if given.distribution == "constant" else ["distribution"]
    changed += ["jitter"] if given.jitter else []
    if experiment.mode != "simulate":
        if changed:
            names = ", ".join(f"simulate.{name}" for name in changed)
            yield f"{names}: no effect under mode=processes, where steps take as long as they take."
        return
    for name in ("mirror", "metrics"):
        if getattr(experiment.launcher, name) is not None:
            yield f"launcher.{name} has no effect under mode=simulate."
    for name in sorted({"advertise", "insecure", "run_id"} & {*(experiment.syncer or ())}):
        yield f"syncer.{name} has no effect under mode=simulate."
    floor_s = experiment.launcher.step_floor_s
    if floor_s not in (0, given.step_s):  # equal ones deceive nobody, as in experiment=smoke
        yield (
            f"launcher.step_floor_s={floor_s:g} has no effect under mode=simulate: a step takes "
            f"simulate.step_s={given.step_s:g} s, or as its trace says."
        )
    drawn = [f"simulate.{name}" for name in ("distribution", "jitter") if name in changed]
    if drawn and given.trace:
        yield f"{', '.join(drawn)}: no effect beside simulate.trace, which has the steps' times."
    elif given.distribution != "constant" and not given.jitter:
        yield f"simulate.distribution={given.distribution} has no effect at simulate.jitter=0."
    slots = max(experiment.learners, experiment.algorithm.get("max_learners") or 0)
    if len(given.speeds or ()) > slots:
        yield (
            f"simulate.speeds has {len(given.speeds or ())} entries for {slots} learners: those "
            f"after the first {slots} have no effect."
        )


def _own_timeouts(settings: Settings) -> dict[str, float]:
    """Those that follow from how processes are started: the run must not end before they are back,
    nor between two `fit` of a script."""
    stay_s = settings.syncer.timeouts.stay or STAY_UNTIL_STOPPED_S
    own = {"stay": stay_s} if settings.experiment.is_script else {}
    if settings.launcher.sites:  # one may vanish without a word, so the syncer must end by itself
        between_fits_s = settings.launcher.queue_s if settings.experiment.is_script else 0.0
        own = {"stay": max(LAST_REPORTS_S, between_fits_s, settings.syncer.timeouts.stay)}
    if settings.syncer.timeouts.queue is None:
        own["queue"] = settings.launcher.queue_s
    if queue_s := settings.launcher.queue_s:  # waiting in a queue is not being late
        for name in ("rejoin", "finish", "resume"):
            given = getattr(settings.syncer.timeouts, name)
            is_set = given != getattr(Timeouts(), name)
            own[name] = max(given, queue_s) if is_set else queue_s
            if is_set and given < queue_s:
                _warn(
                    f"timeouts.{name}={given:g} has no effect below launcher.queue_s={queue_s:g}."
                )
        return own
    given = settings.syncer.timeouts.rejoin
    needed = settings.restart_after_s + settings.syncer.timeouts.connect
    if not settings.max_restarts or given >= needed:
        return own
    if given != Timeouts().rejoin:
        _warn(
            f"timeouts.rejoin={given:g} has no effect where processes are started again: it is "
            f"launcher.restart_after_s + timeouts.connect = {needed:g} s."
        )
    return own | {"rejoin": needed}


def _warn(sentence: str) -> None:
    warnings.warn(sentence, stacklevel=4)
