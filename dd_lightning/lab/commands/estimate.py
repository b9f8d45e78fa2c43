"""`dd-lightning estimate`: turns flags and a launch's settings into a plan or a run's figures."""

from __future__ import annotations

import argparse
import json
import math
import shlex
import sys
from collections.abc import Sequence
from dataclasses import asdict
from typing import Any

from msgspec.structs import replace

from dd_lightning.algorithm.checks import refuse
from dd_lightning.errors import SettingError
from dd_lightning.experiment.job_sizes import (
    evaluator_memory,
    has_half_weights,
    state_parts,
    with_expected_merge,
)
from dd_lightning.experiment.settings.baseline import is_data_parallel
from dd_lightning.experiment.settings.command_line import (
    check_learners,
    check_site_keys,
)
from dd_lightning.experiment.settings.composing import (
    compose_values,
)
from dd_lightning.experiment.settings.experiment import Experiment
from dd_lightning.experiment.settings.network import WanProfile
from dd_lightning.experiment.settings.site_settings import sites_of, with_sites
from dd_lightning.experiment.settings.tree import NO_NETWORK, check_settings
from dd_lightning.lab.commands.estimate_flags import make_parser
from dd_lightning.lab.commands.estimate_model import (
    BATCH,
    Workloads,
    frozen_parameters,
    trained_tensors,
)
from dd_lightning.lab.commands.estimate_settings import (
    candidates_of,
    check_currency,
    given_keys,
    left_out,
    machines_of,
    regions_of,
)
from dd_lightning.lab.commands.estimate_text import (
    about_batch,
    about_unequal_batches,
    show_plan,
    show_run,
    size,
)
from dd_lightning.lab.commands.shared_flags import as_settings, sites_setting
from dd_lightning.lab.simulate.estimate import Estimate, Machine, estimate_run
from dd_lightning.lab.simulate.estimate_defaults import DEFAULT_MEMORY_BYTES
from dd_lightning.lab.simulate.estimate_plan import Plan, Planner, Run
from dd_lightning.lab.simulate.goodput import FleetParameters, simulate_fleet
from dd_lightning.learner.process.machine import CPUS_PER_GPU, codec_threads, node_memory
from dd_lightning.protocol.config import SyncerConfig
from dd_lightning.protocol.defaults.merge_cost import USUAL_TENSORS
from dd_lightning.protocol.layout import build_layout
from dd_lightning.protocol.messages import TensorInfo
from dd_lightning.protocol.saving.checkpoint_interval import (
    BYTES_A_PARAMETER,
    checkpoint_interval_s,
)
from dd_lightning.protocol.saving.checkpoints import mirror_interval_s
from dd_lightning.settings.nested import is_below
from dd_lightning.syncer.machine import checkpoint_bytes, free_cores, request_for

ENDLESS = -1  # as trainer.max_steps
LONG_RUN_STEPS = 10**6  # for which `auto` chooses under --steps -1
UNKNOWN_STEP_S = 1.0
MEASURED_NETWORK = "eight_regions"  # for sites that name their regions, unless another is given
OF_PLAN = ("syncer_price", "batch_tokens", "mfu")  # flags


def main(argv: list[str] | None = None) -> int:
    """Estimate and print; exit 0. Raises ValueError for a wrong setting."""
    arguments = make_parser().parse_intermixed_args(argv)
    arguments.words = sys.argv[1:] if argv is None else argv
    _check_flags(arguments)
    learners = [] if arguments.learners is None else [f"learners={arguments.learners}"]
    arguments.overrides = as_settings([*learners, *arguments.overrides])
    question = _Question(arguments)
    if unused := question.unused():
        print(f"warning: the estimate leaves out {', '.join(unused)}.", file=sys.stderr)
    plan, run = question.plan() if question.is_plan else (None, question.run())
    figures = {} if run is None else question.figures(run)
    launch = question.launch(plan, run) if plan and run else []
    if arguments.json:
        said = {"assumptions": question.assumptions, "launch": launch}
        print(json.dumps(figures | {"plan": plan and asdict(plan) | said}))
        return 0
    if plan is not None:
        show_plan(plan, question.parameters, question.budget)
        for sentence in question.assumptions:
            print(sentence)
    if run is None:  # at most one site trains
        return 0
    if plan is not None:
        _show_launch(figures, question.unpriced(plan))
        print(*launch, sep="\n")
    if plan is None or arguments.details:
        _show_details(run.found, figures, arguments.egress_price)
    if memory := figures["evaluator_memory"]:
        print(f"A built-in task's evaluator adds {size(memory)} to the first syncer's memory.")
    for sentence in run.found.advice[bool(plan and plan.in_vain) :]:  # a plan begins with that
        print(f"advice: {sentence}")
    return 0


class _Question:
    """The command line: its flags, the settings of a launch, and the model."""

    def __init__(self, arguments: argparse.Namespace) -> None:
        self._flags, self._keys = arguments, given_keys(arguments.overrides)
        values = _values(arguments)
        self._network = WanProfile.from_config(values["network"])  # under any launcher
        if values["launcher"]["name"] != "local":
            values["network"] = NO_NETWORK
        self._steps = values["trainer"]["max_steps"] if arguments.steps is None else arguments.steps
        if arguments.steps is not None:  # `auto` chooses by them
            values["trainer"]["max_steps"] = self._steps if self._steps > 0 else LONG_RUN_STEPS
        self._settings = settings = check_settings(values)
        experiment = settings.experiment
        self._sites = experiment.sites
        self._syncers = experiment.syncers if arguments.shards is None else arguments.shards
        self._stands_for = experiment.simulate.parameters if experiment.is_simulated else None
        given = arguments.parameters or self._stands_for or settings.launcher.parameters
        self._trained = None if given else trained_tensors(settings.values)
        self.parameters = int(given or sum(math.prod(one.shape) for one in self._trained or ()))
        self.is_plan = any(site.gpus for site in self._sites.values())
        self.budget = experiment.syncer.budget_tokens or 0
        self._device = "gpu" if self.is_plan else arguments.device or ("gpu" if given else "cpu")
        self.assumptions: list[str] = []  # of the plan
        self._measured_s: dict[tuple[int, int | None], float] = {}

    def unused(self) -> list[str]:
        """Return the settings and flags that were given, and that change no figure."""
        flags, of_task = self._flags, self._trained is not None
        used = ["task"] * of_task + ["seed"] * (flags.chips is not None)
        used += ["budget", *BATCH] * self.is_plan
        unused = ("gpu_memory_gb", "device") if self.is_plan else OF_PLAN
        found = left_out(self._keys, self._settings, used)
        if self.is_plan and (flags.batch_tokens or not of_task):
            found += [key for key in self._keys if key in BATCH]
        if not self.is_plan:
            priced = (name for name, one in self._sites.items() if one.price or one.egress_price)
            found += [f"the prices of {name} (it has no `gpus`)" for name in priced]
            found += [f"mbit_s of {name}" for name, one in self._sites.items() if one.mbit_s]
        elif flags.chips is not None:
            found += ["--chips from the time and the bill (--details prints the goodput)"]
        given = (name for name in unused if getattr(flags, name) is not None)
        return found + [f"--{name.replace('_', '-')}" for name in given]

    def unpriced(self, plan: Plan) -> list[str]:
        """Return the parts of a plan's bill that have no price."""
        flags, sites = self._flags, [row.site for row in plan.sites if row.fits]
        found = [f"`price` of {site.name}" for site in sites if site.price is None]
        found += [f"`egress_price` of {site.name}" for site in sites if site.egress_price is None]
        home = plan.together and plan.together.syncer_region
        if flags.egress_price is None and all(site.region != home for site in sites):
            found += [f"--egress-price for what the syncer sends from {home}"]
        return found + ["--syncer-price"] * (flags.syncer_price is None)

    def run(self) -> Run:
        """Estimate the run as its settings describe it."""
        settings, flags = self._settings, self._flags
        step_s = _step_s(settings.experiment) if flags.step_s is None else flags.step_s
        config = self._config(settings.experiment.learners, None, flags.gpu_memory_gb)
        network = replace(self._network, learner_regions=regions_of(settings, self._network))
        machines = machines_of(settings, step_s, config.gpu_memory)
        return self._estimate(config, network, machines, None)

    def plan(self) -> tuple[Plan, Run | None]:
        """Plan the budget for the sites."""
        flags, settings = self._flags, self._settings
        if not self.budget:
            raise refuse("budget.tokens", None, "the tokens to train on, as budget.tokens=26e9")
        dense = self.parameters if self._trained is None else None
        workloads = Workloads(settings.values, dense, flags.batch_tokens)
        sites, (network, self.assumptions) = candidates_of(
            settings, self._network, workloads, flags.step_s, flags.mfu, flags.egress_price
        )
        has_length = flags.steps is not None or "trainer.max_steps" in self._keys
        planner = Planner(
            self.parameters,
            self.budget,
            network,
            self._config,
            self._estimate,
            settings.syncer.max_steps if has_length else None,
            self._network.syncer_region if "network.syncer_region" in self._keys else None,
            flags.syncer_price or 0.0,
            flags.egress_price or 0.0,
        )
        return planner.plan(sites)

    def launch(self, plan: Plan, run: Run) -> list[str]:
        """Return the lines that say how to launch the plan. The last one is the command."""
        flags, lines, words = self._flags, [], ["dd-lightning", "launch"]
        for flag, value in (("--sites", flags.sites), ("--config-dir", flags.config_dir)):
            words += [flag, value] * (value is not None)
        given = zip(flags.overrides, self._keys, strict=True)  # real sites have no emulated network
        words += [
            word for word, key in given if not is_below(key, ("network", "trainer.max_steps"))
        ]
        words += [f"trainer.max_steps={run.steps}"]
        for key, value in (("syncers", flags.shards), ("merge_threads", flags.merge_threads)):
            words += [f"{key}={value}"] * (value is not None)
        for row in plan.sites:
            name, site = row.site.name, self._sites[row.site.name]
            launched = site.applied_to(self._settings.values)["learner"]["name"]
            if not row.fits:
                lines.append(f"Take {name} out of the sites.")
            elif row.site.machine.is_sharded and launched != row.site.learner:
                lines.append(f"Give {name} the setting `learner: {row.site.learner}`.")
            if row.fits and site.job is None and site.nodes > 1:
                lines.append(f"At {name}, start `join` by torchrun on its {site.nodes} nodes.")
        if flags.batch_tokens or self._trained is None:
            lines.append(about_batch(plan))
        lines += about_unequal_batches(plan, run.config.algorithm.weights)
        lacking = "task and its data" if self._trained is None else "data"
        return [*lines, f"With your {lacking}, this launches it:", f"  {shlex.join(words)}"]

    def _config(
        self, learners: int, steps: int | None, gpu_memory_gb: float | None
    ) -> SyncerConfig:
        """Return what the run's syncer would choose. `steps` replace those of the settings."""
        flags, config = self._flags, self._settings.for_model(0).syncer
        if self.is_plan and "syncer.gpu_memory_gb" in self._keys:
            gpu_memory_gb = None
        config = replace(
            config,
            algorithm=replace(
                config.algorithm, quorum=min(config.quorum, learners), min_learners=None
            ),
            learners=learners,
            max_steps=steps or config.max_steps,
            gpu_memory_gb=gpu_memory_gb or config.gpu_memory_gb,
            merge_threads=flags.merge_threads or config.merge_threads,
        ).for_steps(None, self.parameters)
        return with_expected_merge(config, self._settings.values)

    def _with_cores(self, config: SyncerConfig, machines: Sequence[Machine]) -> SyncerConfig:
        """Give the syncer the cores that a scheduler would be asked for, or the simulated ones."""
        if self._stands_for:
            cores = free_cores(config, self._settings.experiment.simulate.syncer_cores)
        else:
            step_s = _round_step_s(config, machines)
            syncers = max(1, self._syncers)
            cores = request_for(config, self.parameters, syncers, step_s=step_s).merge_threads
        return replace(config, free_cores=cores)

    def _estimate(
        self,
        config: SyncerConfig,
        network: WanProfile,
        machines: Sequence[Machine],
        steps: int | None,
    ) -> Run:
        flags, steps, trained = self._flags, steps or self._steps, self._trained
        layout = None if trained is None else build_layout(trained, config.algorithm)
        if layout is not None:  # it may have fewer fragments
            algorithm = replace(config.algorithm, fragments=layout.num_fragments)
            config = replace(config, algorithm=algorithm)
        config = self._with_cores(config, machines)
        cores = codec_threads(CPUS_PER_GPU) if self.is_plan else 1
        memory = sys.float_info.max if self.is_plan else DEFAULT_MEMORY_BYTES  # a plan names it
        found = estimate_run(
            self.parameters if layout is None else sum(layout.elements()),
            config,
            network,
            machines[0].step_s,
            None if steps == ENDLESS else steps,
            memory if flags.memory_gb is None else 1e9 * flags.memory_gb,
            self._device,
            self._syncers,
            None if layout is None else len(layout.tensors),
            (lambda: self._merge_s(config)) if flags.measure else None,
            layout=layout,
            learner_cores=cores if flags.learner_cores is None else flags.learner_cores,
            machines=machines,
            encrypts=not self._settings.experiment.is_simulated,
            has_half_weights=has_half_weights(self._settings),
        )
        return Run(found, config, machines, steps)

    def _merge_s(self, config: SyncerConfig) -> float:
        """Time a merge on this machine, once for each kind of run that a plan tries."""
        from dd_lightning.lab.simulate.merge_time import measure_merge_s

        if (kind := (config.algorithm.fragments, config.learners)) not in self._measured_s:
            shape = (math.ceil(self.parameters / USUAL_TENSORS),)
            usual = [TensorInfo(f"w{index}", shape) for index in range(USUAL_TENSORS)]
            self._measured_s[kind] = measure_merge_s(self._trained or usual, config)
        return self._measured_s[kind]

    def figures(self, run: Run) -> dict[str, Any]:
        """Return every figure of a run, with its checkpoints and the requests for its jobs."""
        flags, (found, config, machines, steps) = self._flags, run
        goodput = None
        if flags.chips is not None:
            years, seed = flags.mtbi_years, self._settings.experiment.seed
            fleet = FleetParameters() if years is None else FleetParameters(mtbi_years=years)
            goodput = simulate_fleet(len(machines), flags.chips, True, fleet, seed).goodput
        step_s = _round_step_s(config, machines)
        length = None if steps == ENDLESS else steps
        is_half = has_half_weights(self._settings)
        request = request_for(
            config, self.parameters, found.syncers, found.thin_groups, step_s, length, is_half
        )
        on = machines[0]
        ranks, device = math.ceil(on.ranks / on.nodes), self._device
        price, frozen = flags.egress_price, self._settings.launcher.frozen_parameters or 0
        if self._trained is not None:
            frozen = frozen_parameters(self._settings.values)
        return (
            asdict(found)
            | {"parameters": self.parameters, "step_s": on.step_s, "steps": steps}
            | _storage(config, self.parameters, self._syncers, step_s, length)
            | {
                "syncer_job_cores": request.cores,
                "syncer_job_memory": request.memory_bytes,
                "syncer_job_disk": request.disk_bytes,
                "evaluator_memory": evaluator_memory(self._settings, self.parameters, frozen),
                "learner_job_ranks": ranks,
                "learner_job_cores": ranks * (CPUS_PER_GPU if device == "gpu" else 1),
                "learner_job_memory": node_memory(
                    config.algorithm,
                    self.parameters,
                    device,
                    ranks,
                    on.is_sharded,
                    on.gpu_memory,
                    state_parts(self._settings, on.nodes),
                    frozen=frozen,
                    has_half_weights=is_half,
                ),
                "goodput": goodput,
                "egress_cost_per_day": None
                if price is None
                else price * found.traffic_per_day / 1e9,
            }
        )


def _check_flags(arguments: argparse.Namespace) -> None:
    for name in ("parameters", "merge_threads", "step_s", "gpu_memory_gb", "batch_tokens", "mfu"):
        value, most = getattr(arguments, name), 1 if name == "mfu" else sys.float_info.max
        if value is not None and not 0 < value <= most:
            allowed = "a number above 0" + ", and at most 1" * (name == "mfu")
            raise SettingError(f"--{name.replace('_', '-')} is {value:g}; allowed: {allowed}.")
    for name in ("egress", "syncer"):
        if not 0 <= (price := getattr(arguments, f"{name}_price") or 0) < math.inf:
            raise SettingError(f"--{name}-price is {price:g}; allowed: 0 or more.")
    if arguments.steps is not None and arguments.steps < 1 and arguments.steps != ENDLESS:
        raise SettingError(f"--steps is {arguments.steps}; allowed: 1 or more, or -1.")
    if arguments.mtbi_years is not None and arguments.chips is None:
        print("warning: --mtbi-years: no effect without --chips.", file=sys.stderr)


def _values(arguments: argparse.Namespace) -> dict[str, Any]:
    """Return the configuration that a launch would compose, with its sites."""
    overrides = list(arguments.overrides)
    if arguments.sites is not None:
        overrides = ["launcher=sites", sites_setting(arguments.sites), *overrides]
    check_site_keys(overrides)
    values = with_sites(typed := compose_values(overrides, arguments.config_dir), overrides)
    check_learners(typed["learners"], values["learners"], overrides)
    check_currency(typed["launcher"].get("sites"), arguments.words)
    if is_data_parallel(values):
        raise SettingError(
            "algorithm is 'data_parallel'; allowed: the others, which have rounds and a syncer to "
            "estimate. Simulate the baseline instead (mode=simulate)."
        )
    has_regions = any(site.region for site in sites_of(values).values())
    if has_regions and not values["network"]["links"] and "network" not in given_keys(overrides):
        measured = [f"network={MEASURED_NETWORK}", *overrides]
        values["network"] = compose_values(measured, arguments.config_dir)["network"]
    return values


def _show_launch(figures: dict[str, Any], unpriced: Sequence[str]) -> None:
    if unpriced:
        print(f"The bill lacks {', '.join(unpriced)}.")
    print(
        f"Give {'the syncer' if figures['syncers'] == 1 else 'each syncer'} "
        f"{figures['syncer_job_cores']} cores and {size(figures['syncer_job_memory'])} of memory."
    )


def _show_details(found: Estimate, figures: dict[str, Any], price: float | None) -> None:
    steps = None if figures["steps"] == ENDLESS else figures["steps"]
    show_run(found, figures["parameters"], figures["step_s"], steps, figures["goodput"])
    print(
        "checkpoints: one every {checkpoint_every_s:,.0f} s writes ".format(**figures)
        + f"{size(figures['disk_bytes_per_day'])} a day; up to {size(figures['checkpoint_bytes'])} "
        f"are kept; a mirror gets up to {size(figures['mirror_bytes_per_day'])} a day"
    )
    print(
        f"machines to ask for: {figures['syncer_job_cores']} cores, "
        f"{size(figures['syncer_job_memory'])} of memory and {size(figures['syncer_job_disk'])} of "
        f"disk for a syncer; {figures['learner_job_cores']} cores and "
        f"{size(figures['learner_job_memory'])} for a node of {figures['learner_job_ranks']} ranks"
    )
    if price is not None:
        money = figures["egress_cost_per_day"]
        print(f"the traffic between regions, both ways, costs {money:,.2f} a day at {price:g} a GB")
    print(f"binding: {found.binding}")


def _round_step_s(config: SyncerConfig, machines: Sequence[Machine]) -> float:
    """Return the step that the rounds follow."""
    return sorted(machine.step_s for machine in machines)[config.quorum - 1]


def _storage(
    config: SyncerConfig, parameters: float, syncers: int, step_s: float, steps: int | None
) -> dict[str, float]:
    one, every_s = (
        BYTES_A_PARAMETER * parameters,
        checkpoint_interval_s(config, parameters / syncers),
    )
    return {
        "checkpoint_bytes": checkpoint_bytes(config, parameters, steps, every_s / step_s),
        "checkpoint_every_s": every_s,
        "disk_bytes_per_day": 86400 / every_s * one,
        "mirror_bytes_per_day": 86400 / max(mirror_interval_s(config), every_s) * one,
    }


def _step_s(experiment: Experiment) -> float:
    """Of the configuration: the simulated step, or the time to which steps are padded."""
    if experiment.is_simulated:
        return experiment.simulate.step_s
    return experiment.launcher.step_floor_s or UNKNOWN_STEP_S
