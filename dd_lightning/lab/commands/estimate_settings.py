"""What `dd-lightning estimate` reads from the settings of a launch, and which it leaves out."""

from __future__ import annotations

import math
import re
from collections.abc import Iterable, Mapping
from typing import Any

from dd_lightning.algorithm.checks import refuse
from dd_lightning.errors import SettingError
from dd_lightning.experiment.settings.command_line import with_open_keys
from dd_lightning.experiment.settings.learner import learner_values
from dd_lightning.experiment.settings.network import WanProfile
from dd_lightning.experiment.settings.site_gpus import gpus_per_node, nodes_of
from dd_lightning.experiment.settings.site_settings import (
    CURRENCY,
    DATA_FILES,
    Site,
    all_faults,
)
from dd_lightning.experiment.settings.tree import Settings
from dd_lightning.lab.commands.estimate_model import BATCH, Workloads
from dd_lightning.lab.commands.estimate_places import Places, places_of, region_of
from dd_lightning.lab.report.stored_settings import name_of
from dd_lightning.lab.simulate.estimate import Machine
from dd_lightning.lab.simulate.estimate_plan import Candidate
from dd_lightning.settings.nested import flatten, is_below, value_at
from dd_lightning.settings.yaml_files import read_yaml

SHAPE = ("nodes", "gpus_per_node", "gpus", "gres", "num_gpus")  # of a learner's job
GROUPS = ("algorithm", "learner", "launcher", "task", "experiment", "arm", "method", "condition")
_OF_ALGORITHM = (
    "fragments fragmentation sync_every halves_interval overlap quorum grace_rule grace_cap "
    "merge apply mix_alpha "
    "wait codec max_in_flight max_learners clock local_tensors average_tensors"
)
USED = (  # each with all that is below it
    *(f"algorithm.{name}" for name in _OF_ALGORITHM.split()),
    *("mode", "learners", "syncers", "network", "merge_threads", "checkpoint", "trainer.max_steps"),
    *("syncer.gpu_memory_gb", "learner.name", "learner.devices", "learner.overrides"),
    *("launcher.sites", "launcher.parameters", "launcher.step_floor_s"),
    *("launcher.frozen_parameters", "task.module.optimizer.kind", "trainer.precision"),
    *(f"launcher.learner.{name}" for name in SHAPE),
)
OF_SIMULATION = tuple(f"simulate.{n}" for n in ("step_s", "speeds", "parameters", "syncer_cores"))
WITHOUT_AUTOCAST = ("-true", "32", "64")  # how these values of `trainer.precision` end


def given_keys(overrides: Iterable[str]) -> list[str]:
    """Return the keys that a command line sets, as `config.yaml` names them."""
    return [name_of(word) for word in with_open_keys(overrides)]


def left_out(keys: Iterable[str], settings: Settings, also_used: Iterable[str]) -> list[str]:
    """Return the settings that an estimate does not read, of the command line and of the files."""
    values = settings.values
    of_mode = OF_SIMULATION if settings.experiment.is_simulated else ()
    used = (*USED, *also_used, *of_mode)
    unused = [key for key in keys if key not in GROUPS and not is_below(key, used)]
    events = ["network.outages", "simulate.trace", "simulate.jitter"]
    unused += [key for key in events if value_at(values, key)]
    if settings.faults.kinds:
        unused.append("chaos")
    site_overrides = {name: site.overrides for name, site in settings.experiment.sites.items()}
    data = (f"task.data.{name}" for name in (*DATA_FILES, "validation"))  # any site has some
    of_sites = (
        "learner.name",
        "learner.devices",
        *data,
        *(key for key in (*BATCH, "task") if is_below(key, used)),
    )
    for name, overrides in (site_overrides | (settings.experiment.learner.overrides or {})).items():
        unused += [f"{key} of {name}" for key in flatten(overrides) if not is_below(key, of_sites)]
    return list(dict.fromkeys(unused))


def check_currency(sites: object, words: Iterable[str]) -> None:
    """Refuse prices in several currencies, in `launcher.sites` as it was given or in the flags."""
    entries = read_yaml(sites) if isinstance(sites, str) else sites
    typed = list(flatten(entries).items()) if isinstance(entries, Mapping) else []
    typed += re.findall(r"(--\w+-price)[= ](\S+)", " ".join(words))
    signs = {
        sign[0]: f"{key} is {value}"
        for key, value in typed
        if str(key).endswith("price") and (sign := re.search(CURRENCY, str(value)))
    }
    if len(signs) > 1:
        raise SettingError(f"{', but '.join(signs.values())}; allowed: all prices in one currency.")


def machines_of(settings: Settings, step_s: float, gpu_memory: float) -> list[Machine]:
    """Return each learner's machine, for a run whose sites name no GPUs."""
    values = settings.values
    experiment = settings.experiment
    machines = []
    speeds = (experiment.is_simulated and experiment.simulate.speeds) or (1.0,)
    sites = list(experiment.sites.values())
    for index in range(experiment.learners):
        own_values = learner_values(values, str(index))
        job = settings.launcher.learner
        own_step_s = None
        if sites:
            site = sites[index]
            own_values = site.applied_to(values)
            job = site.job
            own_step_s = site.step_s
        nodes = nodes_of(job)
        ranks = _booked_gpus(job) or nodes * own_values["learner"]["devices"]
        is_sharded = ranks > 1 and own_values["learner"]["name"].startswith("fsdp")
        own_step_s = own_step_s or step_s / speeds[index % len(speeds)]
        machines.append(Machine(own_step_s, ranks, nodes, is_sharded, gpu_memory))
    return machines


def regions_of(settings: Settings, network: WanProfile) -> tuple[str, ...]:
    """Return each learner's region: its site's own, or else the one that the network gives it."""
    sites = settings.experiment.sites
    if not any(site.region for site in sites.values()):
        return tuple(map(network.region_of, range(settings.experiment.learners)))
    return tuple(region_of(name, site, network) for name, site in sites.items())


def candidates_of(
    settings: Settings,
    network: WanProfile,
    workloads: Workloads,
    step_s: float | None,
    mfu: float | None,
    egress_price: float | None,
) -> tuple[list[Candidate], Places]:
    """Return the sites for a plan, and their places with all that the plan assumes.

    Args:
        step_s, egress_price: of a site that gives none.
    """
    sites = settings.experiment.sites
    candidates = []
    assumptions = []
    with all_faults() as noted:
        for name, site in sites.items():
            with noted():
                _check_gpus(name, site)
            if site.region:
                with noted():
                    region_of(name, site, network)
    places = places_of(sites, network)
    for (name, site), place in zip(sites.items(), places.network.learner_regions, strict=True):
        site_values = site.applied_to(settings.values)
        gpus = site.own_gpus
        assert gpus is not None
        ranks = _booked_gpus(site.job) or site.nodes * site_values["learner"]["devices"]
        if ranks < gpus.number and not settings.experiment.is_script:
            assumptions.append(
                f"{name} trains on {ranks} of its GPUs, because of its learner.devices."
            )
            gpus = gpus._replace(number=ranks)
        work = workloads.of(site_values)
        measured_s = site.step_s or step_s
        if work.tokens is None:
            raise SettingError(
                "the task's batch cannot be counted; give --batch-tokens, the tokens or samples "
                "of one GPU in a step."
            )
        if work.caveat and not measured_s:
            assumptions.append(work.caveat)
        learner = site.learner.get("name", settings.experiment.learner.name)
        candidate = Candidate(
            name=name,
            gpus=gpus,
            nodes=site.nodes,
            region=place,
            learner=None if learner == "single" else learner,
            step_tokens=gpus.number * work.tokens,
            step_s=measured_s or work.tokens * work.token_s(gpus, mfu),
            price=site.price,
            egress_price=egress_price if site.egress_price is None else site.egress_price,
            work=work,
            mbit_s=site.mbit_s,
            autocasts=not str(site_values["trainer"].get("precision")).endswith(WITHOUT_AUTOCAST),
        )
        candidates.append(candidate)
    if len(sites) > 1:
        assumptions += places.assumptions
    return candidates, Places(places.network, list(dict.fromkeys(assumptions)))


def _check_gpus(name: str, site: Site) -> None:
    if (gpus := site.own_gpus) is None:
        raise SettingError(f"site {name} has no `gpus`; give them to all sites, as H100:8.")
    if (booked := _booked_gpus(site.job)) not in (0, gpus.number):
        allowed = f"{gpus.kind}:{booked}, which its job books on all its nodes together"
        raise refuse(f"site {name}: gpus", str(gpus), allowed)


def _booked_gpus(job: Mapping[str, Any] | None) -> int:
    """Return the GPUs that the options of a job book on all its nodes; 0 if they do not say."""
    per_node: int = gpus_per_node(job or {}) or math.ceil((job or {}).get("num_gpus") or 0)
    return per_node * nodes_of(job)
