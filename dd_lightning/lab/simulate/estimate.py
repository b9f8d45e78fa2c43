"""What a run will need, computed before it is started: bytes, times, memory, and what is scarce.

Formulas on the run's own settings and on the network's link model; nothing is started. All times
are in seconds and sizes in bytes, unless a name says otherwise. docs/estimate.md compares them with
measured runs.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from statistics import median

from msgspec import structs

from dd_lightning.algorithm.checks import CODECS, resolve
from dd_lightning.errors import SettingError
from dd_lightning.experiment.settings.network import WanProfile
from dd_lightning.lab.simulate.estimate_defaults import DEFAULT_MEMORY_BYTES
from dd_lightning.lab.simulate.estimate_links import (
    HEADER_BYTES_DOWN,
    HEADER_BYTES_UP,
    REPORT_BYTES,
    RoundTimes,
    Way,
    pong_bytes_per_step,
    syncer_line_s,
    ways_of,
)
from dd_lightning.lab.simulate.stand_in import element_bytes
from dd_lightning.learner.process.machine import (
    MOST_CODEC_THREADS,
    NCCL_BYTES,
    boundary_s,
    gpu_memory_of,
    host_memory,
    largest_fragment,
    piece_size,
)
from dd_lightning.protocol.bandwidth.link_plan import LATE_SHARE, RETURN_USE, cost, too_few_merges
from dd_lightning.protocol.config import AUTO, AlgorithmConfig, SyncerConfig
from dd_lightning.protocol.defaults.automatic import DEFAULT_GPU_MEMORY_BYTES
from dd_lightning.protocol.defaults.merge_cost import USUAL_TENSORS, MergeCost
from dd_lightning.protocol.delivery.download_plan import group_of
from dd_lightning.protocol.delivery.first_download import LEAST_ELEMENTS
from dd_lightning.protocol.layout import Layout
from dd_lightning.protocol.room import room_bytes
from dd_lightning.syncer import machine

THETA_BYTES = 4  # an element of Θ on its way to the learners, where it is sent whole
JOIN_ROUND_TRIPS = 17  # from dialling to joined, measured on a simulated link
IN_TIME_SHARE = 1 / 6  # of H: a latency that rounds wait for, and that loses little work
# A learner's CPU seconds for a GB of float32, from scripts/benchmarks/bench_learner_path.py.
ENCODE_S, DECODE_S = 0.25, 0.25
TOP_K_S = 6.0  # to encode by the codec topk
PINNING_S = 0.12  # to copy a download into pinned memory


@dataclass(frozen=True, slots=True)
class Machine:
    """The hardware of one learner, and how long a step of plain training takes there."""

    step_s: float
    ranks: int = 1  # on all its nodes
    nodes: int = 1
    is_sharded: bool = False
    gpu_memory: float = DEFAULT_GPU_MEMORY_BYTES


@dataclass(frozen=True, slots=True)
class LearnerEstimate:
    """One learner, and how far behind Θ it works."""

    learner: str
    region: str
    rtt_ms: float
    transfer_up_s: float  # one fragment
    transfer_down_s: float
    rho_s: float  # pull sent to contribution arrived, without the wait for the boundary
    latency_steps: float  # snapshot to apply
    staleness: int  # merges of a fragment that its contributions do not know of
    overwrite_cost: float  # share of its work that is lost: overwritten, or never merged
    bytes_up_per_step: float
    bytes_down_per_step: float
    link_share: float  # of the time in which its busier direction is in use
    merged_share: float = 1.0  # of its tokens
    bits_up: float = 0.0  # for an element, scales included
    bits_down: float = 0.0
    turns_up: float = 1.0  # share of the rounds in which it sends
    turns_down: float = 1.0
    first_weights_s: float = 0.0  # to download them
    step_s: float = 0.0  # of its own, with every wait


@dataclass(frozen=True, slots=True)
class Estimate:
    """A run; `binding` names the resource that is used most, `advice` what would help."""

    learners: tuple[LearnerEstimate, ...]
    effective_h: float  # steps between two merges of a fragment, with the run's start and end
    steady_h: float  # the same without them
    in_flight: int  # rounds
    bytes_per_step: float  # all learners, both directions
    bytes_per_hour: float
    egress_per_day: float  # of the syncer's side, to the learners
    syncers: int  # that share the model
    syncer_memory: float  # of the one that has most fragments
    syncer_memory_empty: float  # of it, without a model
    syncer_memory_share: float  # of the memory of its machine
    merge_s: float  # of one fragment, from all learners
    syncer_cpu_share: float  # of one core of each
    learner_memory: float  # on its host: with AdamW's training where that happens there too
    boundary_share: float  # of a step, in which all ranks wait for copies
    binding: str
    advice: tuple[str, ...]
    device_memory: float = 0.0  # of a learner's first GPU, on top of what training takes
    pinned_memory: float = 0.0  # of its host; part of `learner_memory`
    waiting_share: float = 0.0  # of the learners' time, under `wait: overlap`
    syncer_mbit_s: float = 0.0  # on the syncer's own line, in its busier direction
    merge: str = ""  # whether and how merges are whitened
    merge_threads: int = 1
    thin_groups: int = 0  # of downlinks; the syncer keeps the weights once more for each
    learner_cpu_share: float = 0.0  # of one core of rank 0, for encoding and decoding
    step_s: float = 0.0  # of the run, with every wait; bytes are counted for such a step
    fragments: int = 0
    traffic_per_day: float = 0.0  # between regions, both ways; without a network, all of it
    in_pieces: bool = False  # on some learner's GPU
    in_vain: str = ""  # why one site alone is expected to do as well; also the first `advice`


def estimate_run(
    parameters: int,
    config: SyncerConfig,
    network: WanProfile,
    step_s: float,
    steps: int | None = None,
    memory: float = DEFAULT_MEMORY_BYTES,
    device: str = "cpu",
    syncers: int = 1,
    tensors: int | None = None,
    measure: Callable[[], float] | None = None,
    gpu_memory: float = DEFAULT_GPU_MEMORY_BYTES,
    whitening_s: float | None = None,
    layout: Layout | None = None,
    learner_cores: int = 1,
    machines: Sequence[Machine] = (),
    encrypts: bool = False,
    has_half_weights: bool = False,
) -> Estimate:
    """Estimate a run of `config.learners` learners.

    Args:
        parameters: trainable elements.
        step_s: seconds of one inner step.
        steps: of each learner, so that the run's first download and last rounds count. None: a run
            without end.
        memory: of the syncer's machine.
        device: where learners train, "cpu" or "gpu".
        syncers: that share the model.
        tensors: of the model, where they are known.
        measure: times the merge of one fragment, in place of our constants.
        gpu_memory: of one GPU.
        whitening_s: CPU seconds to whiten the whole model; None: computed from its shapes.
        layout: gives the shapes; None: those of a usual transformer.
        learner_cores: that a learner's rank 0 has free for encoding and decoding.
        machines: one for each learner, in place of `step_s` and `gpu_memory`.
        encrypts: the connections have keys, as in every real run that a launcher starts.
        has_half_weights: the learners train weights of 16 bits.

    Raises:
        ValueError: no parameter, step or learner.
    """
    _check(parameters, config, step_s, steps, memory, gpu_memory, syncers, learner_cores)
    algorithm = config.algorithm
    fragments = algorithm.fragments
    learners, size = config.learners or 1, parameters / fragments
    machines = machines or [Machine(step_s, gpu_memory=gpu_memory)] * learners
    step_s = sorted(one.step_s for one in machines)[config.quorum - 1]  # rounds follow this one
    # The bytes of an adaptive codec are counted in 4 bits, until each link has its allowance.
    codec = resolve("algorithm.codec", AUTO if algorithm.adapts else algorithm.codec, CODECS)
    is_both_ways = codec.encodes == "delta" and getattr(codec, "makes_up", False)
    up, whole = size * element_bytes(codec), size * THETA_BYTES
    down = up if is_both_ways else whole
    merge = _merge_cost(parameters, config, syncers, layout, tensors, whitening_s)
    if measure is not None:
        merge = replace(merge, slowdown=measure() / merge.seconds(learners, 0))
    strips = merge.strips(learners, step_s)
    merge_s = merge.seconds(learners, strips)
    merge_cpu_s = merge.serial_s + (merge_s - merge.serial_s) * config.threads
    room = max(1, int(room_bytes(size, algorithm.max_in_flight) // up))  # for so many of a learner
    part = machine.largest_share(config, syncers)
    if network.syncer_mbit_s is not None:  # each syncer has a line of its own
        network = structs.replace(network, syncer_mbit_s=network.syncer_mbit_s / part)
    ways = ways_of(learners, network, up, down, step_s)
    ways = [replace(w, slowness=m.step_s / step_s) for w, m in zip(ways, machines, strict=True)]
    cores = min(learner_cores, MOST_CODEC_THREADS)
    encode_s = whole / 1e9 * (TOP_K_S if codec.name == "topk" else ENCODE_S) / cores
    host_s = encode_s + whole / 1e9 * (DECODE_S + PINNING_S * (device == "gpu")) / cores
    cipher_s = machine.cipher_s(learners * (up + down) * part) if encrypts else 0.0
    least_s = max(merge_s * part, host_s, cipher_s)
    rounds = RoundTimes(config, ways, step_s, room, least_s, merge_s + host_s)
    interval_s, in_flight, steady_h = rounds.interval_s, rounds.in_flight, rounds.steady_h
    # the share of each learner's time in which its ranks wait at boundaries
    per_s = fragments / steady_h / step_s  # rounds
    copying = [
        per_s * _boundary_s(algorithm, parameters, tensors, device, one, rounds.blends(way))
        for one, way in zip(machines, rounds.ways, strict=True)
    ]
    paced_s = step_s * (1 + min(copying)) + rounds.stall_s

    # learners that begin together compare their weights instead, unless the model is small
    is_downloaded = parameters * part < LEAST_ELEMENTS
    late = _late_steps(ways, is_downloaded * fragments * whole / down, step_s)
    # under the run's clock these skip what they have missed, and get a peer's optimizer state
    may_skip = algorithm.shares_clock and is_downloaded
    skips = [may_skip and one >= algorithm.sync_every / 3 for one in late]
    with_state = _late_steps(ways, 3 * fragments * whole / down, step_s)
    made = [
        max(0.0, 1 - one / steps) if steps and skip else 1.0
        for one, skip in zip(with_state, skips, strict=True)
    ]
    rows = []
    for index, way in enumerate(rounds.ways):
        latency, lost = rounds.latency_steps(way), rounds.lost_share(way, steps)
        its_up, its_down = up * cost(way.up.bits), down * cost(way.down.bits)
        # a link that is too slow carries what it can: older fragments give way to newer ones
        answered = min(way.up.share, interval_s / max(way.up_s, 1e-9), steady_h / way.slowness)
        received = min(way.down.share, interval_s / max(way.down_s, 1e-9))
        per_step = made[index] * fragments / steady_h  # rounds
        # Once a run: the first learner hands in Θ and the others get it, and all take part in the
        # last merges.
        ends = fragments / steps if steps else 0.0
        is_first = index == late.index(0.0)
        first_up = whole * (1 + 2 * sum(skips)) if is_first else 0.0
        first_down = 0.0 if is_first else whole * (3 if skips[index] else is_downloaded)
        rows.append(
            LearnerEstimate(
                learner=str(index),
                region=way.region,
                rtt_ms=1e3 * way.rtt_s,
                transfer_up_s=way.up_s,
                transfer_down_s=way.down_s,
                rho_s=way.rtt_s + way.alone_s + way.ramp_s + encode_s,
                latency_steps=latency,
                staleness=int(latency / steady_h),
                overwrite_cost=lost,
                bytes_up_per_step=(per_step * answered + ends) * (its_up + HEADER_BYTES_UP)
                + ends * first_up
                + made[index] * REPORT_BYTES,
                bytes_down_per_step=(per_step * received + ends) * (its_down + HEADER_BYTES_DOWN)
                + ends * (first_down + HEADER_BYTES_DOWN)
                + pong_bytes_per_step(len(ways), step_s, config.timeouts.heartbeat),
                link_share=way.busy_s / interval_s,
                merged_share=1 - lost,
                bits_up=round(8 * its_up / size, 6),
                bits_down=round(8 * its_down / size, 6),
                turns_up=way.up.share,
                turns_down=way.down.share,
                first_weights_s=fragments * whole / down * ways[index].down_s,
                step_s=max(machines[index].step_s * (1 + copying[index]), rounds.waits * paced_s),
            )
        )
    sent_down = sum(row.bytes_down_per_step for row in rows)
    sent_up = sum(row.bytes_up_per_step for row in rows)
    per_step = sent_down + sent_up
    far = [r for r in rows if r.region != network.syncer_region or not network.needs_proxy]
    behind = max(row.latency_steps for row in rows) / steady_h
    older = down / size if is_both_ways else 2 * (codec.encodes == "delta")
    # the syncer keeps the weights once more for each group of thin downlinks
    groups = {group_of(way.down) for way in rounds.ways if way.down < rounds.full}
    load = machine.Load(
        contribution_bytes=in_flight * len(rows) * up * part,
        older_bytes=min(behind, machine.OLDER_VERSIONS) * older,
        thin_groups=len(groups),
        whitens=strips > 0,
    )
    needed = machine.memory_under(load, config, parameters, syncers)
    shares = {
        "link": max(row.link_share for row in rows),
        "syncer CPU": merge_s / interval_s * part,
        "syncer's encryption": cipher_s / interval_s,
        "learner CPU": host_s / interval_s,
        "boundary": max(copying),
        "syncer memory": needed / memory,
    }
    on_gpus = machines if device == "gpu" else ()
    taken = (device_memory(algorithm, parameters, one) for one in on_gpus)
    on_device, pinned = max(taken, default=(0.0, 0.0))
    in_pieces = any(_moves_in_pieces(algorithm, parameters, one) for one in on_gpus)
    gpu_memory = max(one.gpu_memory for one in machines)
    binding = max(shares, key=lambda name: shares[name])
    line_s = learners * syncer_line_s(network, max(up + HEADER_BYTES_UP, down + HEADER_BYTES_DOWN))
    if binding == "link" and line_s >= 0.99 * max(way.busy_s for way in ways):
        binding = "syncer's line"
    advice = []
    if algorithm.merge == AUTO and strips != 1:
        advice.append(
            f"merges are {merge.describe(strips)}: {merge.remedy(learners, step_s)} "
            "(whitening has lowered published losses by 1 to 2.5 %)"
        )
    if shares["syncer CPU"] > 0.99:
        advice.append("the syncer merges all the time: raise merge_threads, or take syncers=N")
    elif shares["syncer's encryption"] > 0.99:
        needed_s = cipher_s * fragments / RETURN_USE
        advice.append(
            "the syncer's one network thread encrypts all the time: take "
            f"syncers={math.ceil(syncers * needed_s / step_s / algorithm.sync_every)}, or raise "
            f"algorithm.sync_every to {math.ceil(needed_s / step_s)}"
        )
    elif shares["learner CPU"] > 0.99:
        advice.append(
            f"a learner needs {host_s:.2g} s to encode and decode a fragment: leave its rank 0 "
            "more free cores (--learner-cores), or raise algorithm.sync_every to "
            f"{math.ceil(host_s * fragments / step_s / RETURN_USE)}"
        )
    else:
        advice += _about_pace(rounds, config, step_s, in_flight == room < fragments)
    if in_pieces and fragments > 2:
        advice.append(
            f"fragments move in pieces, for which all ranks wait {max(copying):.0%} of a step: "
            "take algorithm.fragments=auto, with gpu_memory_gb set to that of the smallest GPU"
        )
    run_s = steps * (step_s + rounds.stall_s) if steps else math.inf
    in_vain = ""
    if steps and not rounds.waits:
        every, turns = config.algorithm.sync_every, [way.up.share for way in rounds.ways]
        if in_vain := too_few_merges(steps / every, rounds.steady_h / every, turns):
            advice.insert(0, in_vain)
    upload_s = fragments * whole / up * min(way.alone_s for way in ways)
    advice += _about_first_weights(rows, run_s, is_downloaded, upload_s)
    advice += _about_learners(rounds, rows, config, step_s)
    if needed > memory:
        advice.append(
            f"the syncer needs {needed / 1e9:.0f} GB, its machine has {memory / 1e9:.0f} "
            "(--memory-gb): take a larger one, or more syncers (syncers=N)"
        )
    return Estimate(
        learners=tuple(rows),
        effective_h=_effective_h(
            steady_h, steps, median(made), 0 if any(skips) or rounds.waits else max(late)
        ),
        steady_h=steady_h,
        in_flight=in_flight,
        bytes_per_step=per_step,
        bytes_per_hour=per_step / paced_s * 3600,
        egress_per_day=sent_down / paced_s * 86400,
        syncers=syncers,
        syncer_memory=needed,
        syncer_memory_empty=machine.EMPTY_BYTES,
        syncer_memory_share=shares["syncer memory"],
        merge_s=merge_s,
        syncer_cpu_share=merge_cpu_s / interval_s * part,
        learner_memory=host_memory(
            algorithm, parameters, device, gpu_memory, is_both_ways, has_half_weights
        ),
        device_memory=on_device,
        pinned_memory=pinned,
        boundary_share=shares["boundary"],
        binding=binding,
        advice=tuple(advice),
        waiting_share=rounds.stall_s / paced_s,
        syncer_mbit_s=8e-6 * max(sent_up, sent_down) * part / paced_s,
        merge=merge.describe(strips),
        merge_threads=config.threads,
        thin_groups=len(groups),
        learner_cpu_share=cores * shares["learner CPU"],
        step_s=paced_s,
        fragments=fragments,
        traffic_per_day=sum(r.bytes_up_per_step + r.bytes_down_per_step for r in far)
        / paced_s
        * 86400,
        in_pieces=in_pieces,
        in_vain=in_vain,
    )


def device_memory(
    algorithm: AlgorithmConfig, parameters: float, on: Machine
) -> tuple[float, float]:
    """Return the most that a learner adds on its first GPU, with NCCL's part, and pinned."""
    taken, pinned = gpu_memory_of(parameters, algorithm.fragments, algorithm.apply, on.gpu_memory)
    return taken + NCCL_BYTES * on.is_sharded, pinned


def _moves_in_pieces(algorithm: AlgorithmConfig, parameters: float, on: Machine) -> bool:
    largest = largest_fragment(parameters, algorithm.fragments)
    return piece_size(largest, parameters, on.gpu_memory) is not None


def _boundary_s(
    algorithm: AlgorithmConfig,
    parameters: float,
    tensors: int | None,
    device: str,
    on: Machine,
    blends: bool,
) -> float:
    """Return how long a learner's ranks wait for one round."""
    return boundary_s(
        parameters / algorithm.fragments,
        (tensors or USUAL_TENSORS) / algorithm.fragments,
        device,
        blends,
        device == "gpu" and _moves_in_pieces(algorithm, parameters, on),
        on.ranks,
        on.nodes,
        on.is_sharded,
    )


def _merge_cost(
    parameters: int,
    config: SyncerConfig,
    syncers: int,
    layout: Layout | None,
    tensors: int | None,
    whitening_s: float | None,
) -> MergeCost:
    """Return the cost of a merge from what is known of the model."""
    if layout is None:
        found = MergeCost.of_size(config, parameters, syncers)
    else:
        found = MergeCost.of_layout(config, layout, syncers)
    if tensors is not None:
        found = replace(found, tensors=tensors / config.algorithm.fragments)
    if whitening_s is not None and found.matrices:
        scale = whitening_s / config.algorithm.fragments / found.whitening_s(1)
        found = replace(found, matrices={shape: n * scale for shape, n in found.matrices.items()})
    return found


def _check(
    parameters: int,
    config: SyncerConfig,
    step_s: float,
    steps: int | None,
    memory: float,
    gpu_memory: float,
    syncers: int,
    learner_cores: int,
) -> None:
    given = {"parameters": parameters, "step-s": step_s, "steps": 1 if steps is None else steps}
    given |= {"memory-gb": memory / 1e9, "gpu-memory-gb": gpu_memory / 1e9}
    given["learner-cores"] = learner_cores
    for name, value in given.items():
        if not 0 < value < float("inf"):
            raise SettingError(f"--{name} is {value!r}; allowed: a number above 0.")
    if not 1 <= syncers <= config.algorithm.fragments:
        raise SettingError(
            f"--shards is {syncers}; allowed: from 1 to {config.algorithm.fragments}, the "
            "fragments that this model makes, since each syncer has whole ones."
        )


def _late_steps(ways: Sequence[Way], load: float, step_s: float) -> list[float]:
    """By how many steps each learner begins after the first: it dials, joins, and downloads `load`
    times what comes of a merge."""
    starts = [JOIN_ROUND_TRIPS * way.rtt_s + load * way.down_s for way in ways]
    return [(start - min(starts)) / step_s for start in starts]


def _effective_h(steady_h: float, steps: int | None, made: float, later: float) -> float:
    """H of a run of `steps`, of which the median learner has `made` that share. Rounds go on for
    `later` steps more, and one last round of each fragment merges what is handed in at the end."""
    return steady_h if steps is None else made * steps / ((steps + later) / steady_h + 1)


# -------------------------------------------------------------------------------------------------
# Advice.


def _fitting_h(rounds: RoundTimes, config: SyncerConfig, step_s: float) -> int:
    """Return an H at which every link carries every round, in time and with some slack."""
    fragments = config.algorithm.fragments
    carried = max(max(way.up_s, way.down_s) for way in rounds.ways) * fragments / RETURN_USE
    in_time = max(rounds.latency_steps(way) for way in rounds.ways) / IN_TIME_SHARE
    return math.ceil(max(rounds.steady_h, carried / step_s, in_time))


def _about_pace(
    rounds: RoundTimes, config: SyncerConfig, step_s: float, lacks_room: bool
) -> list[str]:
    algorithm, said = config.algorithm, []
    if rounds.stall_s > 0.25 * step_s:
        said.append(
            f"waiting for merges makes the run {1 + rounds.stall_s / step_s:.1f} times as long: "
            "raise algorithm.sync_every, or take algorithm=auto, whose learners never wait"
        )
    if rounds.is_halved:
        said.append(
            f"the links have room, so merges come every {rounds.steady_h:.0f} steps, which lowers "
            "the loss: algorithm.halves_interval=false saves half of that traffic"
        )
    if rounds.steady_h > 1.25 * algorithm.sync_every:
        said.append(
            f"rounds come every {rounds.steady_h:.0f} steps instead of algorithm.sync_every="
            f"{algorithm.sync_every}: the links or the round trips do not allow more; raise it to "
            f"{_fitting_h(rounds, config, step_s)}" + _or_fewer_bits(rounds)
        )
        if lacks_room:
            said.append(
                "the syncer holds one float32 fragment's worth of each learner at a time: a larger "
                "algorithm.max_in_flight lets more rounds overlap, for more memory"
            )
    return said


def _about_learners(
    rounds: RoundTimes, rows: Sequence[LearnerEstimate], config: SyncerConfig, step_s: float
) -> list[str]:
    said, fitting_h = [], _fitting_h(rounds, config, step_s)
    for row, way in zip(rows, rounds.ways, strict=True):
        if rounds.is_left_out(way):
            cause = f"its uploads take {way.arrival_s / step_s:.1f} steps to arrive"
            if row.link_share > 1:
                cause = f"its link would be in use {row.link_share:.0%} of the time"
            said.append(
                f"learner {row.learner} ({row.region}) is hardly merged: {cause}; raise "
                f"algorithm.sync_every to {fitting_h}" + _or_fewer_bits(rounds)
            )
    merged = [
        row for row, way in zip(rows, rounds.ways, strict=True) if not rounds.is_left_out(way)
    ]
    worst = max(merged, key=lambda row: row.overwrite_cost, default=None)
    if config.algorithm.apply == "overwrite" and worst and worst.overwrite_cost > LATE_SHARE:
        said.append(
            f"learner {worst.learner} loses {worst.overwrite_cost:.0%} of its work between "
            f"snapshot and apply: set algorithm.sync_every={fitting_h} or more. "
            "algorithm.apply=auto keeps that work"
        )
    return said


def _about_first_weights(
    rows: Sequence[LearnerEstimate], run_s: float, is_downloaded: bool, upload_s: float
) -> list[str]:
    if upload_s >= run_s / 4:
        return [
            f"nobody trains until one learner has uploaded the first weights, which takes at least "
            f"{upload_s:.0f} s before a run of {run_s:.0f} s: put the syncer near one of the sites"
        ]
    slowest = max(rows, key=lambda row: row.first_weights_s)
    if is_downloaded or len(rows) == 1 or slowest.first_weights_s < run_s / 4:
        return []
    return [
        f"learner {slowest.learner} ({slowest.region}) would need {slowest.first_weights_s:.0f} s "
        f"to download the weights, in a run of {run_s:.0f} s: give all sites the same seed or "
        "pretrained weights, and start this one no later than the others"
    ]


def _or_fewer_bits(rounds: RoundTimes) -> str:
    return "" if rounds.adapts or rounds.waits else ", or take algorithm.codec=auto"
