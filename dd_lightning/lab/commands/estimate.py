"""Predict the traffic, times, memory and bottleneck of a run before it is started.

Example:
  dd-lightning estimate --parameters 7e9 --step-s 5 network=three_continents
"""

from __future__ import annotations

import argparse
import json
import math
import os
import sys
from dataclasses import asdict
from typing import Any

from msgspec.structs import replace

from dd_lightning.algorithm import embedding_names, head_names
from dd_lightning.commands import OneLineParser
from dd_lightning.errors import SettingError
from dd_lightning.lab.launch.command_line import with_open_keys
from dd_lightning.lab.launch.site_settings import with_sites
from dd_lightning.lab.simulate import (
    DEFAULT_MEMORY_BYTES,
    USUAL_TENSORS,
    Estimate,
    FleetParameters,
    estimate_run,
    simulate_fleet,
)
from dd_lightning.learner.machine import CPUS_PER_GPU, DEFAULT_GPU_MEMORY_BYTES, node_memory
from dd_lightning.protocol import SyncerConfig, TensorInfo, build_layout
from dd_lightning.protocol.checkpoint_interval import (
    BYTES_A_PARAMETER,
    checkpoint_interval_s,
)
from dd_lightning.protocol.checkpoints import mirror_interval_s
from dd_lightning.syncer.machine import checkpoint_bytes, free_cores, request_for

CONFIG_MODULE = "dd_lightning.conf"
ENDLESS = -1  # as trainer.max_steps
UNKNOWN_STEP_S = 1.0


def main(argv: list[str] | None = None) -> int:
    """Estimate and print; exit 0. Raises ValueError for a wrong setting."""
    arguments = _parser().parse_intermixed_args(argv)
    given, overrides = arguments.parameters, list(arguments.overrides)
    if given is not None and not 0 < given < float("inf"):
        raise SettingError(f"--parameters is {given:g}; allowed: a number above 0.")
    if arguments.merge_threads is not None and arguments.merge_threads < 1:
        raise SettingError(f"--merge-threads is {arguments.merge_threads}; allowed: 1 or more.")
    if arguments.mtbi_years is not None and arguments.chips is None:
        print("warning: --mtbi-years: no effect without --chips.", file=sys.stderr)
    price = arguments.egress_price
    if price is not None and not 0 <= price < math.inf:
        raise SettingError(f"--egress-price is {price:g}; allowed: the price of a GB, 0 or more.")
    if arguments.config_dir is not None:
        if not os.path.isdir(arguments.config_dir):
            raise SettingError(f"--config-dir is {arguments.config_dir!r}; allowed: a folder.")
        url = f"file://{os.path.abspath(arguments.config_dir)}"
        overrides.append(f"hydra.searchpath=[{json.dumps(url, ensure_ascii=False)}]")
    values = _compose(overrides)
    from dd_lightning.lab.launch import check_settings, is_data_parallel

    if is_data_parallel(values):
        raise SettingError(
            "algorithm is 'data_parallel'; allowed: the others, which have rounds and a syncer to "
            "estimate. Simulate the baseline instead (mode=simulate)."
        )
    settings = check_settings(with_sites(values))
    config, simulate = settings.syncer, settings.experiment.simulate
    config = replace(config, merge_threads=arguments.merge_threads or config.merge_threads)
    stands_for = simulate.parameters if values["mode"] == "simulate" else None
    parameters = given = given or stands_for
    tensors = layout = None
    if given is None:
        trained = _trainable(settings.values)
        layout = build_layout(trained, config.algorithm)
        parameters, tensors = sum(layout.elements()), len(layout.tensors)
        algorithm = replace(config.algorithm, fragments=layout.num_fragments)  # may be fewer
        config = replace(config, algorithm=algorithm)
    else:
        shape = (math.ceil(given / USUAL_TENSORS),)
        trained = [TensorInfo(f"w{index}", shape) for index in range(USUAL_TENSORS)]
    # The syncer has the cores that a scheduler would be asked for, of which one does not merge.
    cores = request_for(config, parameters, max(1, arguments.shards)).cores - 1
    config = replace(
        config, free_cores=free_cores(config, simulate.syncer_cores) if stands_for else cores
    )

    def measure() -> float:
        from dd_lightning.lab.simulate import measure_merge_s

        return measure_merge_s(trained, config)

    step_s = _step_s(settings.values) if arguments.step_s is None else arguments.step_s
    steps = settings.values["trainer"]["max_steps"] if arguments.steps is None else arguments.steps
    device = arguments.device or ("cpu" if given is None else "gpu")
    found = estimate_run(
        int(parameters),
        config,
        settings.network,
        step_s,
        steps if steps != ENDLESS else None,
        1e9 * arguments.memory_gb,
        device,
        arguments.shards,
        tensors,
        measure if arguments.measure else None,
        1e9 * arguments.gpu_memory_gb,
        layout=layout,
        learner_cores=arguments.learner_cores,
    )
    goodput = None
    if arguments.chips is not None:
        years = arguments.mtbi_years
        fleet = FleetParameters() if years is None else FleetParameters(mtbi_years=years)
        learners, seed = settings.experiment.learners, settings.experiment.seed
        goodput = simulate_fleet(learners, arguments.chips, True, fleet, seed).goodput
    stored = _storage(config, parameters, arguments.shards)
    request = request_for(config, parameters, found.syncers, found.thin_groups)
    learner = settings.experiment.learner
    jobs = {
        "syncer_job_cores": request.cores,
        "syncer_job_memory": request.memory_bytes,
        "syncer_job_disk": request.disk_bytes,
        "learner_job_cores": learner.devices * (CPUS_PER_GPU if device == "gpu" else 1),
        "learner_job_memory": node_memory(
            config.algorithm,
            parameters,
            device,
            learner.devices,
            learner.name.startswith("fsdp"),
            1e9 * arguments.gpu_memory_gb,
        ),
    }
    money = None if price is None else price * found.egress_per_day / 1e9
    if arguments.json:
        given_too = {"parameters": int(parameters), "step_s": step_s, "steps": steps}
        optional = {"goodput": goodput, "egress_cost_per_day": money}
        print(json.dumps(asdict(found) | given_too | stored | jobs | optional))
        return 0
    _show(found, int(parameters), step_s, steps, goodput)
    print(
        f"checkpoints: one every {stored['checkpoint_every_s']:,.0f} s writes "
        f"{_size(stored['disk_bytes_per_day'])} a day; up to {_size(stored['checkpoint_bytes'])} "
        f"are kept; a mirror gets up to {_size(stored['mirror_bytes_per_day'])} a day"
    )
    print(
        f"machines to ask for: {request.cores} cores, {_size(request.memory_bytes)} of memory and "
        f"{_size(request.disk_bytes)} of disk for a syncer; {jobs['learner_job_cores']} cores and "
        f"{_size(jobs['learner_job_memory'])} for a node with learner.devices={learner.devices}"
    )
    if money is not None:
        print(f"the syncer's egress costs {money:,.2f} a day at {price:g} a GB")
    print(f"binding: {found.binding}")
    for sentence in found.advice:
        print(f"advice: {sentence}")
    return 0


def _storage(config: SyncerConfig, parameters: float, syncers: int) -> dict[str, float]:
    one, every_s = (
        BYTES_A_PARAMETER * parameters,
        checkpoint_interval_s(config, parameters / syncers),
    )
    return {
        "checkpoint_bytes": checkpoint_bytes(config, parameters),
        "checkpoint_every_s": every_s,
        "disk_bytes_per_day": 86400 / every_s * one,
        "mirror_bytes_per_day": 86400 / max(mirror_interval_s(config), every_s) * one,
    }


def _compose(overrides: list[str]) -> dict[str, Any]:
    from hydra import compose, initialize_config_module
    from hydra.core.global_hydra import GlobalHydra
    from hydra.errors import HydraException
    from omegaconf import OmegaConf
    from omegaconf.errors import OmegaConfBaseException

    from dd_lightning.lab.commands.launch import one_line

    GlobalHydra.instance().clear()
    try:
        with initialize_config_module(CONFIG_MODULE, version_base="1.3"):
            config = compose("config", overrides=with_open_keys(overrides))
        values = OmegaConf.to_container(config, resolve=True)
    except (HydraException, OmegaConfBaseException) as error:
        raise SettingError(one_line(error)) from error
    assert isinstance(values, dict)  # a Hydra configuration is a mapping
    return values


def _trainable(values: dict[str, Any]) -> list[TensorInfo]:
    """Of the task's module."""
    from dd_lightning.lab.launch import build_module

    module = build_module(values)
    getattr(module, "configure_shapes", module.configure_model)()  # where layers are made late
    named = module.named_parameters()
    kinds = dict.fromkeys(head_names(module), "head")
    kinds |= dict.fromkeys(embedding_names(module), "embedding")
    return [
        TensorInfo(name, tuple(p.shape), kinds.get(name, "parameter"))
        for name, p in named
        if p.requires_grad
    ]


def _step_s(values: dict[str, Any]) -> float:
    """Of the configuration: the simulated step, or the time to which steps are padded."""
    if values["mode"] == "simulate":
        return float(values["simulate"]["step_s"])
    return float(values["launcher"]["step_floor_s"]) or UNKNOWN_STEP_S


def _show(
    found: Estimate, parameters: int, step_s: float, steps: int, goodput: float | None
) -> None:
    run = "without end, in steps" if steps == ENDLESS else f"of {steps} steps"
    print(
        f"{parameters:,} parameters, {len(found.learners)} learners, a run {run} of {step_s:g} s: "
        f"effective H {found.effective_h:.1f} ({found.steady_h:.1f} without start and end), "
        f"{found.in_flight} rounds in flight"
    )
    _show_learners(found)
    if found.waiting_share > 0.005:
        print(f"learners wait for merges {found.waiting_share:.0%} of the time")
    print(
        f"all learners: {_size(found.bytes_per_step)} a step, {_size(found.bytes_per_hour)} an "
        f"hour, egress of the syncer {_size(found.egress_per_day)} a day"
    )
    whose = "syncer" if found.syncers == 1 else f"each of {found.syncers} syncers"
    print(
        f"{whose}: {_size(found.syncer_memory)} memory ({found.syncer_memory_share:.0%} of its "
        f"machine), {found.syncer_cpu_share:.0%} of a core, "
        f"{found.syncer_mbit_s:,.0f} Mbit/s on its line"
    )
    print(
        f"merges are {found.merge}, and take {found.merge_s:.2g} s each with "
        f"merge_threads={found.merge_threads}; boundary {found.boundary_share:.1%} of a step"
    )
    on_gpu = (
        f", {_size(found.pinned_memory)} of it pinned; {_size(found.device_memory)} of its first "
        "GPU beside training"
    )
    host = f"learner: {_size(found.learner_memory)} memory of its host"
    cpu = f"; {found.learner_cpu_share:.0%} of a core to encode and decode"
    print(host + on_gpu * bool(found.device_memory) + cpu)
    if goodput is not None:
        print(f"goodput under failures: {goodput:.1f}%")


def _show_learners(found: Estimate) -> None:
    print(f"\n{'learner':<8}{'region':<16}{'sends':>18}{'receives':>18}{'link':>7}{'merged':>8}")
    for row in found.learners:
        print(
            f"{row.learner:<8}{row.region:<16}{_bits(row.bits_up, row.turns_up):>18}"
            f"{_bits(row.bits_down, row.turns_down):>18}{row.link_share:>7.0%}"
            f"{row.merged_share:>8.0%}"
        )
    print(
        f"\n{'learner':<8}{'rtt ms':>7}{'up s':>9}{'down s':>9}{'latency':>9}{'lost':>6}"
        f"{'up/step':>10}{'down/step':>11}{'load s':>8}"
    )
    for row in found.learners:
        print(
            f"{row.learner:<8}{row.rtt_ms:>7.1f}{row.transfer_up_s:>9.3f}"
            f"{row.transfer_down_s:>9.3f}{row.latency_steps:>9.1f}{row.overwrite_cost:>6.0%}"
            f"{_size(row.bytes_up_per_step):>10}{_size(row.bytes_down_per_step):>11}"
            f"{row.first_weights_s:>8.0f}"
        )
    print()


def _bits(bits: float, turns: float) -> str:
    """Return "4 bits", or "1 bit, 50%" for a link that takes turns."""
    shown = round(bits) if bits >= 1 else round(bits, 2)
    return f"{shown} {'bit' if shown == 1 else 'bits'}" + f", {turns:.0%}" * (turns < 1)


def _size(num_bytes: float) -> str:
    for unit in ("B", "kB", "MB", "GB"):
        if num_bytes < 1000:
            return f"{num_bytes:.3g} {unit}"
        num_bytes /= 1000
    return f"{num_bytes:.3g} TB"


def _parser() -> argparse.ArgumentParser:
    parser = OneLineParser(prog="dd-lightning estimate", description=__doc__)
    add = parser.add_argument
    add("--parameters", type=float, help="trainable elements; default: of the task's module")
    add("--config-dir", metavar="DIR", help="has your own network/NAME.yaml")
    add("--step-s", type=float, help="seconds of one inner step; default: simulate.step_s under "
        "mode=simulate, else launcher.step_floor_s, else 1")  # fmt: skip
    add("--steps", type=int, help="of each learner, for the share of start and end; -1: a run "
        "without end; default: trainer.max_steps")  # fmt: skip
    add("--memory-gb", type=float, default=DEFAULT_MEMORY_BYTES / 1e9,
        help="of the syncer's machine; default: %(default)g")  # fmt: skip
    add("--shards", type=int, default=1, help="syncers that share the model; default: 1")
    add("--merge-threads", type=int, help="of each syncer; default: the setting merge_threads")
    add("--learner-cores", type=int, default=1, help="that a learner's rank 0 has free for "
        "encoding and decoding; default: 1")  # fmt: skip
    add("--device", choices=["cpu", "gpu"], help="on which learners train; default: gpu with "
        "--parameters, else cpu")  # fmt: skip
    add("--gpu-memory-gb", type=float, default=DEFAULT_GPU_MEMORY_BYTES / 1e9,
        help="of one GPU; default: %(default)g")  # fmt: skip
    add("--egress-price", type=float, help="of a GB that the syncer sends, in any currency")
    add("--chips", type=int, help="of the whole fleet: adds the goodput under failures")
    add("--mtbi-years", type=float, help="between failures of a chip; default: "
        f"{FleetParameters().mtbi_years:g}")  # fmt: skip
    add("--measure", action="store_true", help="time some merges on this machine, which should be "
        "like the syncer's: 20 s, and up to 4 GB")  # fmt: skip
    add("--json", action="store_true", help="print one JSON object")
    add("overrides", nargs="*", help="as for launch: network=us_eu learners=8 algorithm=paper ...")
    return parser
