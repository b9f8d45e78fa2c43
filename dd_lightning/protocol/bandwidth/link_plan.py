"""The rule of `algorithm.codec=auto`: a learner's traffic fits its link.

Each direction of a link gets the most bits that it can carry in every round: 4, 2 or 1. A link that
cannot even carry 1 bit takes part in a share of the rounds. If all links are thin, rounds become
rarer instead, and if all have room to spare, they come twice as often. These are pure functions of
times, so the protocol (`links.py`) and `dd-lightning estimate` follow the same rule. Under
`auto_int2`, no link gets more than 2 bits.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass, field
from fractions import Fraction
from typing import NamedTuple

FULL_BITS = 4
THIN_BITS = 2  # if all links are thin; 1 bit in twice as many rounds gives a higher loss
WHOLE_BITS = 32  # of weights that travel as they are
SCALE_BITS = 0.125  # for each element: a row of 256 has a scale of 32 bits
MOST_USE = 0.95  # the share of a link's time that an allowance may take
RETURN_USE = 0.85  # a link gets more again only below this share, so that noise changes nothing
LEAST_S = 0.05  # shorter times tell how busy the machines are, and not how fast the link is
LEAST_FAR_S = 2 * LEAST_S  # a learner that is later than the nearest by less gets no head start
LEAST_GRACE_CAP_S = LEAST_FAR_S + LEAST_S  # so that rounds wait for a learner without a head start
LEAST_STRETCH = 0.5  # of the planned time between two rounds, where there is room
MOST_WORK = 0.5  # of that time: what a merge or a learner's codec may take
LATE_SHARE = 0.2  # of H: a merge that comes back after more steps than that comes late
PROMPT_SHARE = 1 / 3  # of H: so many steps after an upload are overwritten by its result
MOST_LEAD = 0.8  # of the time between two merges of a fragment: the longest head start
LEAST_MERGES = 10  # of each fragment; with fewer, several learners have gained nothing over one


def cost(bits: int) -> float:
    """Return the size of a fragment in so many bits, as a multiple of its size in 4 bits."""
    return (bits + SCALE_BITS) / (FULL_BITS + SCALE_BITS)


class Allowance(NamedTuple):
    """What one direction of a link carries: so many bits an element, in a share of the rounds."""

    bits: int = FULL_BITS
    share: float = 1.0

    @property
    def traffic(self) -> float:
        """The bytes, as a share of those of a good link."""
        return cost(self.bits) * self.share

    @property
    def queued_rounds(self) -> float:
        """The most rounds that a transfer waits for the one before it, where turns are uneven."""
        return 0.5 if 1 / 3 < self.share < 1 else 0.0

    def has_turn(self, number: int, fragments: int) -> bool:
        """Return whether the link takes part in the round with this number.

        Turns are evenly spaced. Where that would always meet the same fragments, one idle round
        shifts the pattern each time that it repeats.
        """
        turns, rounds = Fraction(self.share).limit_denominator(100).as_integer_ratio()
        if math.gcd(rounds, fragments) > 1:
            number %= math.lcm(rounds, fragments) + 1
        # As in Bresenham's line: it has a turn whenever its running share passes a whole number.
        return (number + 1) * turns // rounds > number * turns // rounds

    def __str__(self) -> str:
        rounds = "every round" if self.share == 1 else f"{self.share:.0%} of the rounds"
        return f"{self.bits} {'bit' if self.bits == 1 else 'bits'} in {rounds}"


FULL = Allowance()
_SHARES = (1.0, 5 / 6, 3 / 4, 2 / 3, 3 / 5, 1 / 2, 2 / 5)
_RARE_SHARES = tuple(1 / rounds for rounds in (3, 4, 5, 6, 8, 10, 12, 16, 24, 32))
# All allowances, from the most traffic to the least.
LADDER = (FULL, Allowance(2), *(Allowance(1, share) for share in _SHARES + _RARE_SHARES))
ADAPTIVE_CODECS = {"auto": FULL, "auto_int2": Allowance(2)}  # with what a good link gets


def is_adaptive(codec: object) -> bool:
    """Return whether this `algorithm.codec` can fit the traffic to each link."""
    return str(codec) in ADAPTIVE_CODECS


def full_allowance(codec: object) -> Allowance:
    """Return what a good link gets. A codec that does not adapt counts as 4 bits."""
    return ADAPTIVE_CODECS.get(str(codec), FULL)


def is_limiting(allowance: Allowance, full: Allowance, stretch: float) -> bool:
    """Return whether a link is too thin for the run: it gets less, or its rounds are rarer."""
    return allowance != full or (stretch > 1 and allowance.bits <= THIN_BITS)


@dataclass(frozen=True, slots=True)
class Participation:
    """How one learner takes part in a round (`participation.py`). The default is the ordinary way.

    Attributes:
        bits: if above 0, the learner gets a head start, and uploads only its own work in so many
            bits, whichever version it holds.
        lead_s: how long before its answer is due its pull leaves, apart from its step. None stands
            for one round trip.
        takes_turns: whether a round may go without it, to spare its link.
        kept: the fragments whose new versions it applies by rebasing its unmerged work on them.
    """

    bits: int = 0
    lead_s: float | None = None
    takes_turns: bool = False
    kept: set[int] = field(default_factory=set)


def allowance_for(full_s: float, interval_s: float, before: Allowance = FULL) -> Allowance:
    """Return the most that fits a link.

    Args:
        full_s: the seconds for which one fragment in 4 bits occupies the link.
        interval_s: the seconds from one round to the next.
        before: what the link has had so far.
    """
    if full_s <= 2 * LEAST_S:
        return FULL
    for allowance in LADDER:
        use = RETURN_USE if allowance.traffic > before.traffic else MOST_USE
        if allowance.traffic * full_s <= use * max(interval_s, LEAST_S):
            return allowance
    return LADDER[-1]


def round_interval_s(planned_s: float, links_s: Iterable[float], quorum: int = 1) -> float:
    """Return the seconds from one round to the next.

    Rounds become rarer than planned if fewer links than the quorum can carry 2 bits in each.
    Equally thin links then take the same turns, so their learners are still merged with each other.

    Args:
        planned_s: the time of H / P steps.
        links_s: for each learner, `full_s` of the slower direction of its link.
    """
    full_s = max(sorted(links_s)[:quorum], default=0.0)
    if allowance_for(full_s, planned_s).bits >= THIN_BITS:
        return planned_s
    # The extra percent keeps rounding from putting the link just above its limit.
    return 1.01 * cost(THIN_BITS) * full_s / RETURN_USE


def has_room(
    planned_s: float, full_s: float, work_s: float, delay_share: float, had_room: bool = False
) -> bool:
    """Return whether rounds can come after `LEAST_STRETCH` of the planned time, and nothing suffer.

    Args:
        full_s: of the slowest link.
        work_s: what a round takes of the syncer, or of the slowest learner's codec.
        delay_share: the steps from an upload to its result, which that overwrites, over H.
        had_room: whether rounds come that often now.
    """
    interval_s = LEAST_STRETCH * planned_s
    return (
        full_s <= (MOST_USE if had_room else RETURN_USE) * interval_s
        and work_s <= MOST_WORK * interval_s
        and delay_share <= LATE_SHARE * LEAST_STRETCH
    )


def too_few_merges(planned: float, stretch: float, shares: Iterable[float]) -> str:
    """Return a warning if thin links leave a run too few merges to be worth its machines, or "".

    Args:
        planned: the merges of each fragment on good links.
        stretch: how many times rarer than planned the rounds are.
        shares: of the rounds, in which each learner uploads.
    """
    best_two = sorted(shares)[-2:]  # a merge gains only if it has two learners
    left = planned * min(best_two, default=1.0) / stretch
    if len(best_two) < 2 or left >= min(LEAST_MERGES, planned / 2):
        return ""
    return (
        f"this run is not expected to beat one site alone: its links leave about {int(left)} of "
        f"{planned:.0f} merges of each fragment, and a gain needs at least {LEAST_MERGES}. Train "
        "on one site, or use faster links or a longer run"
    )


def merged_share(delay_steps: float, sync_every: int, up: Allowance, down: Allowance) -> float:
    """Return the share of its tokens that is merged, for a learner that keeps its unmerged work.

    It loses only the steps between an upload and that round's result, and only if they are few.
    """
    lost_steps = overwritten_steps(delay_steps, PROMPT_SHARE * sync_every)
    return 1 - up.share * down.share * lost_steps / sync_every


def overwritten_steps(delay_steps: float, most_steps: float) -> float:
    """Return the mean number of steps that a merge overwrites; after `most_steps` it keeps all.

    Each delay is a whole number of steps, just below or above the mean `delay_steps`.
    """
    whole = math.floor(most_steps)
    prompt = min(1.0, max(0.0, whole + 1 - delay_steps))  # the share of the merges
    return prompt * min(delay_steps, whole)
