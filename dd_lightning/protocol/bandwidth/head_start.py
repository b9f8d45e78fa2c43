"""Learners whose answers take long get a head start, so that the others lose nothing by waiting.

A learner answers a pull at the end of its step, and loses what it trains between that copy and the
merge. So a round asks each learner as late as lets its answer arrive with the slowest one's. That
serves slow machines, and the thin and long links of `participation.py`.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

from dd_lightning.protocol.bandwidth.link_plan import MOST_LEAD
from dd_lightning.protocol.bandwidth.participation import SLOW
from dd_lightning.protocol.members import Member
from dd_lightning.protocol.run_state import RunState

LEAST_STEPS = 3  # that a learner makes in H of the run's, to be waited for


def slow_ones(run: RunState, members: Sequence[Member]) -> list[Member]:
    """Return those of the learners that are slow enough to get a head start."""
    algorithm = run.config.algorithm
    links = run.links
    least_s = SLOW * min(filter(None, map(_step_s, members)), default=0.0)
    most_s = run.step_s * max(SLOW, algorithm.sync_every / LEAST_STEPS)
    waits_for_steps = algorithm.shares_clock and algorithm.grace_rule == "lateness"

    def gains_by_head_start(member: Member) -> bool:
        if links.part(member).bits:
            return _lead_s(run, member) <= MOST_LEAD * links.cycle_s
        return bool(waits_for_steps) and least_s < _step_s(member)

    candidates = (member for member in members if _step_s(member) <= most_s)
    return list(filter(gains_by_head_start, candidates))


def head_start_s(run: RunState, members: Sequence[Member]) -> float:
    """Return how much longer a round may take because of the slow learners."""
    return max((_lead_s(run, member) for member in slow_ones(run, members)), default=0.0)


def answers_at(run: RunState, members: Sequence[Member], now: float) -> float:
    """Return when the last slow learner can answer a pull sent now, or `now` if none is slow."""
    times = [now]
    for member in slow_ones(run, members):
        step_s = _step_s(member)
        ends_s = member.stepped_s + step_s  # its present step, as the syncer will hear of it
        misses_this_step = now < ends_s < now + member.rtt_s  # the pull arrives after its end
        if misses_this_step:
            ends_s += step_s
        if run.links.part(member).bits:
            ends_s = max(ends_s, now + member.rtt_s) + _travel_s(run, member) - member.rtt_s
        times.append(ends_s)
    return max(times)


def asked_at(run: RunState, member: Member, answers_s: float) -> float:
    """Return when a pull has to leave, to be answered within the step before `answers_s`."""
    return answers_s - _step_s(member) - _travel_s(run, member)


def longest_answer_s(run: RunState, members: Sequence[Member]) -> float:
    """Return how long these learners may take to answer a pull, with the longest grace window.

    Nothing is known of an uplink that was never measured, so only the round's timeout bounds it.
    """
    if any(run.links.of(member).up.is_unknown for member in members):
        return math.inf
    usual_s = max(_step_s(member) + _travel_s(run, member) for member in members)
    return usual_s + run.grace.cap_s(run.links.step_s)


def _lead_s(run: RunState, member: Member) -> float:
    return _step_s(member) + (_travel_s(run, member) if run.links.part(member).bits else 0)


def _travel_s(run: RunState, member: Member) -> float:
    lead_s = run.links.part(member).lead_s
    return member.rtt_s if lead_s is None else lead_s


def _step_s(member: Member) -> float:
    return member.steps.value or 0.0
