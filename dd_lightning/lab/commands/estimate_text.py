"""Formats the output of `dd-lightning estimate`: a plan for sites, and a run's network load."""

from __future__ import annotations

from dd_lightning.lab.simulate.estimate import Estimate
from dd_lightning.lab.simulate.estimate_plan import (
    LEAST_FREE,
    TWO_BITS,
    TWO_BITS_COST,
    Outcome,
    Plan,
    SitePlan,
    largest_of,
)
from dd_lightning.protocol.status import SPARSE_FACTOR


def show_plan(plan: Plan, parameters: int, budget: float) -> None:
    """Print the answer first, then each site's part in it."""
    run = plan.together
    alone = plan.alone
    task = f"{_count(budget)} tokens with {_count(parameters)} parameters"
    if frozen := plan.sites[0].site.work.frozen_parameters:
        task += f" and {_count(frozen)} frozen ones"
    if run is None or alone is None:
        print(f"A model of {_count(parameters + frozen)} parameters fits none of the sites.")
    elif run is alone:
        print(f"{task}: {_cost(alone)} ({alone.sites[0]} alone).")
    else:
        if plan.in_vain:
            print(f"It is not worth it: {plan.in_vain}.")
        print(f"{task}: {_cost(run)} ({', '.join(run.sites)}).")
        print(f"The best single site is {alone.sites[0]}: {_cost(alone)}.")
    if plan.days_to_equal_loss is not None:
        least, most = map(_duration, plan.days_to_equal_loss)
        print(
            f"Equal tokens are not equal loss. To reach that site's loss, expect {least} to {most}"
        )
        print("(the range that we have measured with Muon on two small GPTs).")
        _show_caveats(plan)
    _show_sites(plan)
    for row in plan.sites:
        if not row.fits:
            print(_about_misfit(row))
    if run is not None and plan.places:
        _show_bill(plan, run)


def _show_caveats(plan: Plan) -> None:
    """Say where the run differs from the benchmark that gives the time to an equal loss."""
    assert plan.together is not None
    thin = plan.together.thin
    largest = largest_of([row.site for row in plan.sites if row.fits])
    if plan.has_two_bits:
        print("Those runs had 4 bits, so the longer time assumes no gain over the largest site.")
    elif others := [name for name in thin if name != largest]:
        print(
            f"The longer time assumes no gain from {', '.join(others)}, whose work "
            "is merged less often or in fewer bits than in those runs (see --details)."
        )
    unmeasured = list(plan.unmeasured)
    if largest in thin:
        unmeasured.append("a thin link at the largest site")
    if unmeasured:
        print(f"It may take longer: that range was not measured with {' or '.join(unmeasured)}.")


def about_batch(plan: Plan) -> str:
    """Name the batch that a plan assumes, which its command does not set."""
    tokens = {row.site.name: f"{row.site.work.tokens:,.0f}" for row in plan.sites if row.fits}
    first, *others = set(tokens.values())
    batches = ", ".join(f"{count} at {name}" for name, count in tokens.items()) if others else first
    return (
        "Set the batch to the planned tokens for each GPU and step, accumulation included: "
        f"{batches}."
    )


def about_unequal_batches(plan: Plan, weights: object) -> list[str]:
    """Return what to do about sites with unequal batches, under this `algorithm.weights`."""
    if len({row.site.step_tokens for row in plan.sites if row.fits}) < 2:
        return []
    if weights in ("auto", "proportional"):
        return ["Smaller sites need not accumulate gradients: merges weigh sites by their tokens."]
    if weights != "tokens":  # The user has stated their shares.
        return []
    return [
        "The sites' batches differ: set algorithm.weights=proportional to weigh them by tokens."
    ]


def _show_sites(plan: Plan) -> None:
    rates = plan.together.tokens_per_day if plan.together else {}
    rows = [("site", "GPUs", "learner", "GPU memory", "step", "tokens", "the run without it")]
    for row in plan.sites:
        site = row.site
        activations = (
            f" + {site.work.activation_bytes / 1e9:,.0f}" if site.work.activation_bytes else ""
        )
        memory = f"{row.gpu_bytes / 1e9:,.0f}{activations} of {site.gpus.memory_gb:g} GB"
        share = f"{rates[site.name] / (sum(rates.values()) or 1):.0%}" if row.fits else "-"
        without = _cost(row.without) if row.without else "-"
        step = f"{site.step_s:.3g} s"
        rows.append((site.name, str(site.gpus), str(site.learner), memory, step, share, without))
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    print("", *("  ".join(map(str.ljust, row, widths)).rstrip() for row in rows), "", sep="\n")


def _show_bill(plan: Plan, run: Outcome) -> None:
    traffic = f"{size(run.traffic_bytes)} of traffic between regions"
    if run.bill:
        print(f"The bill is {run.machines:,.0f} for machines and {run.traffic:,.0f} for {traffic}.")
    else:
        print(f"The run causes {traffic}.")
    if cheaper := plan.in_two_bits:
        less = f"{size(cheaper.traffic_bytes)} of traffic"
        print(f"With algorithm.codec={TWO_BITS}: {_cost(cheaper)}, {less}.")
    if cheaper or plan.has_two_bits:
        print(f"With AdamW, 2 bits have changed the loss of our small GPT by {TWO_BITS_COST}.")
    best, *others = plan.places
    if run.syncer_region != best.syncer_region:
        print(f"The syncer is in {run.syncer_region}. In {best.syncer_region}: {_cost(best)}.")
    elif others:
        elsewhere = "".join(
            f" In {placement.syncer_region}: {_cost(placement)}." for placement in others
        )
        print(f"The syncer is best in {best.syncer_region}.{elsewhere}")


def _about_misfit(row: SitePlan) -> str:
    fix = "more GPUs or larger ones" if row.site.machine.is_sharded else "learner=fsdp2 on several"
    if row.gpu_bytes <= (1 - LEAST_FREE) * row.site.machine.gpu_memory:
        return (
            f"{row.site.name} is left out: its activations do not fit beside the model. Lower "
            "task.data.batch_size, or set task.module.activation_checkpointing=true."
        )
    return (
        f"{row.site.name} is left out: under {row.site.learner} the model leaves less than "
        f"{LEAST_FREE:.0%} of a GPU for activations. It needs {fix}."
    )


def _cost(outcome: Outcome) -> str:
    """Describe an outcome's duration and bill, and say if its merges are rare."""
    bill = f", bill {outcome.bill:,.0f}" if outcome.bill > 0 else ""
    is_sparse = outcome.stretch > SPARSE_FACTOR
    rare = f", with merges {outcome.stretch:,.1f} times as rare" if is_sparse else ""
    return _duration(outcome.days) + bill + rare


def _duration(days: float) -> str:
    return f"{24 * days:.1f} hours" if days < 2 else f"{days:,.1f} days"


def _count(number: float) -> str:
    """Return a large number such as 1.3B."""
    for unit, size in (("T", 1e12), ("B", 1e9), ("M", 1e6)):
        if number >= size:
            return f"{number / size:.3g}{unit}"
    return f"{number:,.0f}"


def show_run(
    found: Estimate, parameters: int, step_s: float, steps: int | None, goodput: float | None
) -> None:
    """Print the rounds, each learner's link, and the load of the syncer and of a learner."""
    run = "without end, in steps" if steps is None else f"of {steps} steps"
    print(
        f"{parameters:,} parameters, {len(found.learners)} learners, a run {run} of {step_s:g} s: "
        f"{found.fragments} fragments, effective H {found.effective_h:.1f} "
        f"({found.steady_h:.1f} without start and end), {found.in_flight} rounds in flight"
    )
    _show_learners(found)
    if found.waiting_share > 0.005:
        print(f"learners wait for merges {found.waiting_share:.0%} of the time")
    print(
        f"all learners: {size(found.bytes_per_step)} a step, {size(found.bytes_per_hour)} an "
        f"hour, egress of the syncer {size(found.egress_per_day)} a day"
    )
    whose = "syncer" if found.syncers == 1 else f"each of {found.syncers} syncers"
    percent = round(100 * found.syncer_memory_share)  # 0 in a plan, which assumes no machine
    share = f" ({percent}% of its machine)" if percent else ""
    print(
        f"{whose}: {size(found.syncer_memory)} memory{share}, "
        f"{found.syncer_cpu_share:.0%} of a core, "
        f"{found.syncer_mbit_s:,.0f} Mbit/s on its line"
    )
    print(
        f"merges are {found.merge}, and take {found.merge_s:.2g} s each with "
        f"merge_threads={found.merge_threads}; boundary {found.boundary_share:.1%} of a step"
    )
    on_gpu = (
        f", {size(found.pinned_memory)} of it pinned; {size(found.device_memory)} of its first "
        "GPU beside training"
    )
    host = f"learner: {size(found.learner_memory)} memory of its host"
    cpu = f"; {found.learner_cpu_share:.0%} of a core to encode and decode"
    print(host + (on_gpu if found.device_memory else "") + cpu)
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
            f"{size(row.bytes_up_per_step):>10}{size(row.bytes_down_per_step):>11}"
            f"{row.first_weights_s:>8.0f}"
        )
    print()


def _bits(bits: float, turns: float) -> str:
    """Return "4 bits", or "1 bit, 50%" for a link that takes turns."""
    shown = round(bits) if bits >= 1 else round(bits, 2)
    width = f"{shown} {'bit' if shown == 1 else 'bits'}"
    return f"{width}, {turns:.0%}" if turns < 1 else width


def size(num_bytes: float) -> str:
    """Return bytes with their unit, in three digits."""
    for unit in ("B", "kB", "MB", "GB"):
        if num_bytes < 1000:
            return f"{num_bytes:.3g} {unit}"
        num_bytes /= 1000
    return f"{num_bytes:.3g} TB"
