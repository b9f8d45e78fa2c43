"""Plans a run at unequal sites for `dd-lightning estimate`: what fits where, the days, the bill.

`Planner.plan` compares a run at all sites that the model fits with the best single site. It tries
the syncer in each site's region. A *thin* site is one whose link is so slow that its work is merged
less often, or in fewer bits, than that of the others.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

import numpy as np
from msgspec import structs

from dd_lightning.errors import SettingError
from dd_lightning.experiment.settings.network import WanProfile
from dd_lightning.experiment.settings.site_gpus import Gpus
from dd_lightning.lab.simulate.estimate import Estimate, LearnerEstimate, Machine, device_memory
from dd_lightning.lab.simulate.estimate_defaults import MFU
from dd_lightning.protocol.bandwidth.link_plan import full_allowance
from dd_lightning.protocol.config import AUTO, SyncerConfig
from dd_lightning.protocol.status import SPARSE_FACTOR

# By the number of equal learners: how many times as fast as one machine they reached a loss in our
# benchmark, from the worst seed to the best. A test holds this to the table of the results.
SPEED_UPS = {2: (1.2, 1.6), 4: (1.8, 2.4), 8: (2.4, 3.1), 16: (3.6, 3.9)}
NANOGPT_SPEED_UP = 3.6  # of four learners with Muon on that larger model, in the best seed
MOST_H = 24  # up to which these speed-ups have been measured, with the preset `auto`
TWO_BITS = "auto_int2"
TWO_BITS_COST = "+2.1 % (one seed)"  # in loss, as study_nanogpt.py has measured it
LEAST_SAVING = 0.1  # of the traffic; for less, a plan does not offer 2 bits

DAY_S = 86400
STATE_BYTES = 16  # for each parameter: the weight, its gradient and AdamW's state, in float32
FROZEN_BYTES = 4  # for each parameter that is not trained
BUCKET_BYTES = 4  # for each trained parameter: DDP copies the gradients into its buckets
AUTOCAST_BYTES = 2  # for each parameter: the copy in bfloat16 that the backward pass needs
MOST_PLACES = 8  # at which the syncer is tried: those of the largest sites
LEAST_FREE = 0.1  # of a GPU's memory, for activations
SAME_TIME = 1.01  # of two places for the syncer whose days differ by less, the cheaper is better


@dataclass(frozen=True, slots=True)
class Workload:
    """What one GPU does in a step. `tokens` is None if the task does not tell them."""

    tokens: float | None
    flops_a_token: float  # forward and backward
    frozen_parameters: float = 0.0
    activation_bytes: float = 0.0
    recomputed: float = 0.0  # further operations, as a share of the others
    caveat: str = ""  # about `flops_a_token`

    def token_s(self, gpus: Gpus, mfu: float | None) -> float:
        """Return the seconds that a token takes on one of these GPUs. Raises SettingError."""
        if gpus.tflops is None:
            raise SettingError(
                f"the speed of the GPU {gpus.kind} is unknown; give the site's step_s."
            )
        return self.flops_a_token / (1e12 * gpus.tflops * (mfu or MFU / (1 + self.recomputed)))


@dataclass(frozen=True, slots=True)
class Candidate:
    """A site as the user has described it. A price that is not given is None."""

    name: str
    gpus: Gpus
    nodes: int
    region: str
    learner: str | None  # ddp, fsdp or fsdp2; None: the first of ddp and fsdp2 that fits
    step_tokens: float
    step_s: float
    price: float | None  # of an hour
    egress_price: float | None  # of a GB that leaves its region
    work: Workload = Workload(None, 0.0)
    mbit_s: float | None = None  # of its own line
    autocasts: bool = True

    @property
    def machine(self) -> Machine:
        """Its learner, as `estimate_run` takes it."""
        is_sharded = self.gpus.number > 1 and (self.learner or "").startswith("fsdp")
        memory = 1e9 * self.gpus.memory_gb
        return Machine(self.step_s, self.gpus.number, self.nodes, is_sharded, memory)


class Run(NamedTuple):
    """An estimate, and what it was made for."""

    found: Estimate
    config: SyncerConfig
    machines: Sequence[Machine]
    steps: int


@dataclass(frozen=True, slots=True)
class Outcome:
    """What the budget takes at some sites. Money is 0 where no price is given."""

    sites: tuple[str, ...]
    syncer_region: str | None  # None: one site trains alone
    tokens_per_day: dict[str, float]  # that are merged, by site
    days: float
    machines: float  # the syncer's too
    traffic: float
    traffic_bytes: float  # between regions, both ways
    stretch: float = 1.0  # the steps between two merges of a fragment, over `sync_every`
    thin: tuple[str, ...] = ()  # the sites that are merged too rarely, or in few bits

    @property
    def bill(self) -> float:
        """For machines and traffic."""
        return self.machines + self.traffic


@dataclass(frozen=True, slots=True)
class SitePlan:
    """One site's part in the plan."""

    site: Candidate  # with the `learner` that was chosen
    gpu_bytes: float  # on its first GPU, without activations
    fits: bool
    without: Outcome | None = None  # of the other sites


@dataclass(frozen=True, slots=True)
class Plan:
    """The answer. The outcomes are None, or empty, if the model fits no site."""

    sites: tuple[SitePlan, ...]
    together: Outcome | None = None
    alone: Outcome | None = None  # the fastest single site
    places: tuple[Outcome, ...] = ()  # with the syncer in each site's region, the best first
    days_to_equal_loss: tuple[float, float] | None = None  # as `alone` has, by `SPEED_UPS`
    in_vain: str = ""  # why the links leave no gain; `SPEED_UPS` do not hold then
    unmeasured: tuple[str, ...] = ()  # the run's settings that `SPEED_UPS` were not measured with
    in_two_bits: Outcome | None = None  # `together` under `TWO_BITS`, if that saves traffic
    has_two_bits: bool = False  # whether the run has chosen 2 bits already


def loss_efficiency(learners: float) -> tuple[float, float]:
    """Return the range of the speed-up for each learner, between the measured numbers of them."""
    ends = zip((1.0, 1.0), *SPEED_UPS.values(), strict=True)
    least, most = (
        float(np.interp(learners, [1, *SPEED_UPS], speed_ups)) / learners for speed_ups in ends
    )
    larger_model = float(np.interp(learners, [1, 4], [1, NANOGPT_SPEED_UP])) / learners
    return least, max(most, larger_model)


def worth_of(tokens: Collection[float]) -> tuple[float, float]:
    """Return the range of tokens that one site needs for the loss of sites with these tokens.

    Smaller sites count as parts of the largest one, which agrees with study_unequal_sites.py.
    """
    least, most = loss_efficiency(sum(tokens) / max(tokens) if any(tokens) else 1.0)
    return least * sum(tokens), most * sum(tokens)


def largest_of(sites: Sequence[Candidate]) -> str | None:
    """Return the name of the site that trains more tokens a second than any other, if one does."""
    rates = {site.name: site.step_tokens / site.step_s for site in sites}
    first, *equals = (name for name in rates if rates[name] == max(rates.values()))
    return None if equals else first


def training_bytes(
    trained: float, frozen: float, machine: Machine, autocasts: bool = True
) -> float:
    """Return the bytes that training takes on each GPU, without activations."""
    state = STATE_BYTES * trained + FROZEN_BYTES * frozen
    if machine.is_sharded:  # FSDP casts and reduces one layer at a time.
        return state / machine.ranks
    buckets = BUCKET_BYTES * trained if machine.ranks > 1 else 0.0
    copies = AUTOCAST_BYTES * (trained + frozen) if autocasts else 0.0
    return state + buckets + copies


def _unmeasured(config: SyncerConfig) -> tuple[str, ...]:
    """Name the run's settings with which `SPEED_UPS` were not measured."""
    preset = config.algorithm.preset
    every = config.algorithm.sync_every
    differs = {f"algorithm={preset}": preset != "auto", f"an H of {every}": every > MOST_H}
    return tuple(setting for setting in differs if differs[setting])


@dataclass(frozen=True, slots=True)
class Planner:
    """Plans a run of `budget` merged tokens.

    Args:
        config_for: gives the settings that a run would choose, for its learners, its steps and the
            GB of its smallest GPU.
        estimate: is `estimate_run` for these settings, network, machines and steps.
        steps: `trainer.max_steps`, if the user has given it. The run chooses its settings by it,
            but lasts until the budget is merged.
        syncer_region: where the user wants the syncer; None: wherever it is best.
        syncer_price: of an hour of all syncers' machines.
        egress_price: in a region that has no site.
    """

    parameters: float
    budget: float
    network: WanProfile
    config_for: Callable[[int, int, float], SyncerConfig]
    estimate: Callable[[SyncerConfig, WanProfile, list[Machine], int], Run]
    steps: int | None = None
    syncer_region: str | None = None
    syncer_price: float = 0.0
    egress_price: float = 0.0

    def plan(self, candidates: Sequence[Candidate]) -> tuple[Plan, Run | None]:
        """Return the plan, and the run at the sites that the model fits, if they are several."""
        rows = [self._fit(candidate) for candidate in candidates]
        sites = [row.site for row in rows if row.fits]
        if not sites:
            return Plan(tuple(rows)), None
        alone = min(
            (self._alone(site) for site in sites), key=lambda outcome: (outcome.days, outcome.bill)
        )
        if len(sites) == 1:
            return Plan(tuple(rows), alone, alone), None
        for index, row in enumerate(rows):
            if row.fits:
                others = [site for site in sites if site is not row.site]
                rows[index] = replace(row, without=self._best(others))
        places = self._places(sites)
        together, run = self._together(sites, self.syncer_region or str(places[0].syncer_region))
        if in_vain := run.found.in_vain:
            return Plan(tuple(rows), together, alone, places, None, in_vain), run
        # At worst thin sites add nothing to the largest site, as in the benchmark.
        ranked = sorted(together.tokens_per_day.items(), key=lambda pair: -pair[1])
        of_all_sites = [tokens for _, tokens in ranked]
        of_sure_sites = [
            of_all_sites[0],
            *(tokens for name, tokens in ranked[1:] if name not in together.thin),
        ]
        codec = run.config.algorithm.codec
        has_two_bits = codec in (TWO_BITS, "int2")
        if has_two_bits:  # then every site sends as few bits as a thin one
            of_sure_sites = of_all_sites[:1]
        least = worth_of(of_sure_sites)[0]
        most = worth_of(of_all_sites)[1]
        days = (self.budget / max(most, 1.0), self.budget / max(least, 1.0))
        plan = Plan(tuple(rows), together, alone, places, days, unmeasured=_unmeasured(run.config))
        cheaper = self._in_two_bits(sites, together) if codec == AUTO else None
        return replace(plan, in_two_bits=cheaper, has_two_bits=has_two_bits), run

    def _in_two_bits(self, sites: Sequence[Candidate], usual: Outcome) -> Outcome | None:
        outcome, _ = self._together(sites, str(usual.syncer_region), codec=TWO_BITS)
        return outcome if outcome.traffic_bytes < (1 - LEAST_SAVING) * usual.traffic_bytes else None

    def _fit(self, site: Candidate) -> SitePlan:
        """Say whether the training state fits a GPU beside what a learner adds to it."""
        steps = self.steps or self._steps([site])
        algorithm = self.config_for(1, steps, site.gpus.memory_gb).algorithm
        for learner in (site.learner,) if site.learner else ("ddp", "fsdp2"):
            site = replace(site, learner=learner)
            machine = site.machine
            frozen = site.work.frozen_parameters
            needed = training_bytes(self.parameters, frozen, machine, site.autocasts)
            needed += device_memory(algorithm, self.parameters, machine)[0]
            free = max(site.work.activation_bytes, LEAST_FREE * machine.gpu_memory)
            fits = needed + free <= machine.gpu_memory
            if fits:
                break
        return SitePlan(site, needed, fits)

    def _steps(self, sites: Sequence[Candidate]) -> int:
        """Return how many steps the fastest site makes until the budget is trained."""
        seconds = self.budget / sum(site.step_tokens / site.step_s for site in sites)
        return math.ceil(seconds / min(site.step_s for site in sites))

    def _best(self, sites: Sequence[Candidate]) -> Outcome:
        """Return the outcome at these sites, with the syncer where it is wanted or is best."""
        if len(sites) == 1:
            return self._alone(sites[0])
        if self.syncer_region is not None:
            return self._together(sites, self.syncer_region)[0]
        return self._places(sites)[0]

    def _places(self, sites: Sequence[Candidate]) -> tuple[Outcome, ...]:
        """Try the syncer in each site's region that has a link to all the others."""
        by_size = sorted(sites, key=lambda site: site.step_s / site.step_tokens)
        regions = dict.fromkeys(site.region for site in by_size)
        pairs = {frozenset(pair) for pair in self.network.links}
        linked = [a for a in regions if all(a == b or {a, b} in pairs for b in regions)]
        tried = linked[:MOST_PLACES] or [self.network.syncer_region]
        outcomes = [self._together(sites, region)[0] for region in tried]
        # Rare merges save time and traffic, but the model learns less, so they never win a place.
        # The same holds for fewer bits at the largest site.
        max_stretch = SPARSE_FACTOR * min(outcome.stretch for outcome in outcomes)
        good_enough_days = SAME_TIME * min(
            outcome.days for outcome in outcomes if outcome.stretch <= max_stretch
        )

        def rank(outcome: Outcome) -> tuple[float, ...]:
            cost = max(outcome.days, good_enough_days), outcome.traffic, outcome.traffic_bytes
            return max(outcome.stretch, max_stretch), largest_of(sites) in outcome.thin, *cost

        return tuple(sorted(outcomes, key=rank))

    def _alone(self, site: Candidate) -> Outcome:
        per_day = site.step_tokens / site.step_s * DAY_S
        days = self.budget / per_day
        money = 24 * days * (site.price or 0.0)
        return Outcome((site.name,), None, {site.name: per_day}, days, money, 0.0, 0.0)

    def _together(
        self, sites: Sequence[Candidate], region: str, codec: str | None = None
    ) -> tuple[Outcome, Run]:
        """Estimate a run of these sites with the syncer in `region`, and add up its bill."""
        steps = self._steps(sites)
        network = self._network_of(sites, region)
        smallest_gb = min(site.gpus.memory_gb for site in sites)
        config = self.config_for(len(sites), self.steps or steps, smallest_gb)
        if codec is not None:
            algorithm = structs.replace(config.algorithm, codec=codec)
            config = structs.replace(config, algorithm=algorithm)
        run = self.estimate(config, network, [site.machine for site in sites], steps)
        estimate = run.found
        pairs = list(zip(sites, estimate.learners, strict=True))
        per_day = {
            site.name: site.step_tokens / row.step_s * DAY_S * row.merged_share
            for site, row in pairs
        }
        days = self.budget / max(sum(per_day.values()), 1.0)
        rounds = days * DAY_S / estimate.step_s  # the run's steps, by which bytes are counted
        traffic, total_bytes = self._traffic(pairs, region, rounds)
        hourly_price = self.syncer_price + sum(site.price or 0.0 for site in sites)
        until_merged = math.ceil(days * DAY_S / min(row.step_s for row in estimate.learners))
        run = run._replace(steps=self.steps or until_merged)
        stretch = estimate.steady_h / run.config.algorithm.sync_every
        bits = full_allowance(run.config.algorithm.codec).bits
        thin = tuple(
            site.name
            for site, row in pairs
            if row.merged_share and (stretch > SPARSE_FACTOR * row.turns_up or row.bits_up < bits)
        )
        costs = (24 * days * hourly_price, traffic, total_bytes)
        return Outcome((*per_day,), region, per_day, days, *costs, stretch, thin), run

    def _network_of(self, sites: Sequence[Candidate], region: str) -> WanProfile:
        """Return the network of these sites. A syncer at one of them shares that site's line."""
        regions = tuple(site.region for site in sites)
        network = structs.replace(self.network, syncer_region=region, learner_regions=regions)
        line = next((site.mbit_s for site in sites if site.region == region), None)
        if not line:
            return network
        line *= len(sites) / (len(sites) - 1)  # the site's own learner does not use its line
        return structs.replace(network, syncer_mbit_s=min(line, network.syncer_mbit_s or line))

    def _traffic(
        self, pairs: Sequence[tuple[Candidate, LearnerEstimate]], region: str, steps: float
    ) -> tuple[float, float]:
        """Return the price and the bytes of all that enters or leaves the syncer's region."""
        home_price = next((site.egress_price for site, _ in pairs if site.region == region), None)
        far = [(site, row) for site, row in pairs if site.region != region]
        up = [(steps * row.bytes_up_per_step, site.egress_price or 0.0) for site, row in far]
        down = steps * sum(row.bytes_down_per_step for _, row in far)
        sent = [*up, (down, self.egress_price if home_price is None else home_price)]
        money = sum(num_bytes * price for num_bytes, price in sent) / 1e9
        return money, sum(num_bytes for num_bytes, _ in sent)
