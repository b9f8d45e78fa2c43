"""Checks a launch's whole tree of settings before anything starts, and decides what it leaves open.

`experiment.py` has the tree's root.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from msgspec.structs import replace

from dd_lightning.algorithm.checks import refuse
from dd_lightning.experiment.settings import baseline
from dd_lightning.experiment.settings.baseline import is_data_parallel
from dd_lightning.experiment.settings.chaos import FaultPlan
from dd_lightning.experiment.settings.defaults import defaults_of_launch
from dd_lightning.experiment.settings.experiment import Experiment
from dd_lightning.experiment.settings.fault_log import with_logged_faults
from dd_lightning.experiment.settings.launcher import LAST, Launcher, check_port_is_free
from dd_lightning.experiment.settings.loggers import CSV, completed
from dd_lightning.experiment.settings.network import WanProfile
from dd_lightning.experiment.settings.overrides import check_overrides, check_site
from dd_lightning.experiment.settings.phases import check_phases
from dd_lightning.experiment.settings.syncer_settings import with_stored_keys
from dd_lightning.protocol.config import AUTO, STAY_UNTIL_STOPPED_S, SyncerConfig
from dd_lightning.protocol.defaults import automatic
from dd_lightning.settings.nested import merged, set_value
from dd_lightning.settings.reading import read_struct, warn
from dd_lightning.stored.settings import migrate_settings

NO_NETWORK = {"name": "none", "regions": ["local"], "syncer_region": "local"}
ENOUGH_RESTARTS = 20  # launcher.max_restarts=auto, where chaos kills
LAST_REPORTS_S = 60.0  # a site sends its last data account after its learner has left


@dataclass(frozen=True, slots=True)
class Settings:
    """A checked experiment.

    Args:
        values: the resolved configuration as plain values, for tasks and for `config.yaml`.
        experiment: the same, typed.
        syncer: `experiment.syncer`, with all that the launcher decides.
        network, faults: what `network` and `chaos` mean for this run.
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
        syncer = self.syncer
        smallest = min(syncer.gpu_memory, automatic.SMALL_GPU_BYTES)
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
        return self.syncer.proxied

    @property
    def learner_ids(self) -> list[str]:
        """The learners' numbers from 0, or the names of the planned sites."""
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
        if self.experiment.is_simulated:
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
    """Return the settings of a resolved configuration. Nothing is started.

    Raises:
        SettingError: a setting is wrong.
    """
    # `config.yaml` must have every key, so that a later default does not change this run.
    values = with_stored_keys(merged(defaults_of_launch(), migrate_settings(values)))
    if is_data_parallel(values):
        values = baseline.without_unused(values)
    trainer = values.get("trainer")
    is_auto = isinstance(trainer, Mapping) and trainer.get("accelerator", "auto") == "auto"
    if is_auto and values.get("mode") == "simulate":  # the same sums on every machine
        values["trainer"]["accelerator"] = "cpu"
    if isinstance(values.get("chaos"), Mapping):
        values["chaos"] = with_logged_faults(values["chaos"])
    experiment = read_struct(Experiment, values)
    launcher = experiment.launcher
    check_phases(values)
    check_overrides(values, experiment.learner.overrides or {})
    for name, site in experiment.sites.items():
        check_site(values, name, site)
    if launcher.is_local:
        check_port_is_free(launcher.listen, experiment.syncers)
    values["logger"] = completed(experiment.logger or {}, launcher)
    for sentence in _without_effect(experiment):
        warn(sentence)
    network, faults = _network_and_faults(experiment)
    syncer = _for_this_run(experiment, network, faults)
    by_size: tuple[str, ...] = ()
    if not experiment.is_script:  # `config.yaml` gets numbers, for a replay
        by_size = syncer.undecided
        stands_for = experiment.simulate.parameters if experiment.is_simulated else None
        syncer = syncer.for_steps(None, stands_for or 0)
    if experiment.syncers > (fragments := syncer.algorithm.fragments):
        allowed = f"at most algorithm.fragments = {fragments}, since each merges whole fragments"
        raise refuse("syncers", experiment.syncers, allowed)
    if not experiment.baseline and not syncer.undecided:
        for name in ("fragments", "sync_every", "halves_interval", "outer"):
            set_value(values, f"algorithm.{name}", getattr(syncer.algorithm, name))
    settings = Settings(values, experiment, syncer, network, faults, by_size)
    own = _own_timeouts(settings)
    for name, seconds in own.items():
        set_value(values, f"timeouts.{name}", seconds)
    syncer = replace(syncer, timeouts=replace(syncer.timeouts, **own))
    return dataclasses.replace(settings, syncer=syncer)


def _network_and_faults(experiment: Experiment) -> tuple[WanProfile, FaultPlan]:
    """Return what is emulated. Only a run on this machine has either."""
    network = WanProfile.from_config(experiment.network)
    faults = experiment.fault_plan()
    if experiment.baseline:
        baseline.check_faults(faults, experiment.baseline)
    if experiment.launcher.is_local:
        return network, faults
    name = experiment.launcher.name
    if experiment.is_simulated:
        raise refuse("mode", "simulate", f"processes under launcher={name}", "Use launcher=local.")
    if faults.kinds:
        fix = "Kill a job instead, as with `scancel --signal=KILL`."
        raise refuse("chaos", ", ".join(sorted(faults.kinds)), f"none under launcher={name}", fix)
    if network.needs_proxy:
        warn(
            f"network={network.name} has no effect under launcher={name}: "
            "the cluster's own network is between the machines."
        )
        network = WanProfile.from_config(NO_NETWORK)
    return network, faults


def _for_this_run(experiment: Experiment, network: WanProfile, faults: FaultPlan) -> SyncerConfig:
    """Return the syncer's settings with those that follow from the sites, network and faults."""
    syncer = experiment.syncer
    syncer.algorithm.check_names()
    planned = tuple(experiment.launcher.sites or ())[: experiment.learners]
    shares = syncer.algorithm.weights
    names = planned or tuple(map(str, range(experiment.learners)))
    if isinstance(shares, dict) and not {*names} <= {*map(str, shares)}:
        raise refuse("algorithm.weights", shares, f"a share for each learner: {', '.join(names)}")
    syncer = replace(syncer, planned=planned, proxied=network.needs_proxy or faults.needs_proxy)
    kills = tuple(fault.target for fault in faults.faults if fault.kind == "kill")
    syncer = replace(syncer, planned_kills=kills)
    gpus = [site.own_gpus.memory_gb for site in experiment.sites.values() if site.own_gpus]
    if gpus and syncer.gpu_memory_gb is None:
        syncer = replace(syncer, gpu_memory_gb=float(min(gpus)))
    if faults.waits_for_checkpoint:  # they are planned by it
        syncer = replace(syncer, checkpoint_every_s=syncer.least_checkpoint_s)
    return syncer


def _without_effect(experiment: Experiment) -> Iterator[str]:
    """A sentence for each setting of `simulate` that does nothing, or that another one replaces."""
    given = experiment.simulate
    changed = [name for name in ("speeds", "trace", "parameters") if getattr(given, name)]
    changed += [] if given.distribution == "constant" else ["distribution"]
    changed += ["jitter"] if given.jitter else []
    if not experiment.is_simulated:
        if changed:
            names = ", ".join(f"simulate.{name}" for name in changed)
            yield f"{names}: no effect under mode=processes, where steps take as long as they take."
        return
    for name in ("mirror", "metrics"):
        if getattr(experiment.launcher, name) is not None:
            yield f"launcher.{name} has no effect under mode=simulate."
    for name in ("advertise", "insecure", "run_id"):
        if getattr(experiment.syncer, name):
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
    slots = experiment.num_data_slots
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
            is_set = settings.syncer.timeouts.is_set(name)
            own[name] = max(given, queue_s) if is_set else queue_s
            if is_set and given < queue_s:
                warn(f"timeouts.{name}={given:g} has no effect below launcher.queue_s={queue_s:g}.")
        return own
    given = settings.syncer.timeouts.rejoin
    needed = settings.restart_after_s + settings.syncer.timeouts.connect
    if not settings.max_restarts or given >= needed:
        return own
    if settings.syncer.timeouts.is_set("rejoin"):
        warn(
            f"timeouts.rejoin={given:g} has no effect where processes are started again: it is "
            f"launcher.restart_after_s + timeouts.connect = {needed:g} s."
        )
    return own | {"rejoin": needed}
