"""Slow learners get a head start in each round, so that waiting for them costs the others nothing.

A learner answers a pull at the end of its step, and loses what it trains between that copy and the
merge. So a round asks each learner as late as lets its answer arrive with the slowest one's.
"""

from __future__ import annotations

from collections.abc import Sequence

from dd_lightning.protocol.members import Member
from dd_lightning.protocol.run_state import RunState

SLOW = 1.5  # times the fastest learner's step
LEAST_STEPS = 3  # that a learner makes in H of the run's, to be waited for


def slow_ones(run: RunState, members: Sequence[Member]) -> list[Member]:
    """Return those of these learners that get a head start."""
    algorithm = run.config.algorithm
    if not algorithm.shares_clock or algorithm.grace_rule != "lateness":
        return []
    least_s = SLOW * min(filter(None, map(_step_s, members)), default=0.0)
    most_s = run.step_s * max(SLOW, algorithm.sync_every / LEAST_STEPS)
    return [one for one in members if least_s < _step_s(one) <= most_s]


def head_start_s(run: RunState, members: Sequence[Member]) -> float:
    """Return by how much a round may take longer for it."""
    return max(map(_step_s, slow_ones(run, members)), default=0.0)


def answers_at(run: RunState, members: Sequence[Member], now: float) -> float:
    """Return when the last slow learner can answer a pull that leaves now; without any, `now`."""
    times = [now]
    for one in slow_ones(run, members):
        ends_s = one.stepped_s + _step_s(one)  # its present step, as the syncer will hear of it
        times.append(ends_s + _step_s(one) * (now < ends_s < now + _rtt_s(one)))
    return max(times)


def asked_at(member: Member, answers_s: float) -> float:
    """Return when a pull has to leave, to be answered within the step before `answers_s`."""
    return answers_s - _step_s(member) - _rtt_s(member)


def _step_s(member: Member) -> float:
    return member.steps.value or 0.0


def _rtt_s(member: Member) -> float:
    return (member.rtt_ms or 0.0) / 1000
