"""Decides how each learner takes part in the rounds, and writes that into one record.

Before a round opens, every learner gets a `Participation` from the measurements of `links.py`. The
rest of the protocol reads that record, and does not ask why it is so. Under `algorithm.codec=auto`,
a learner with a thin link, a long link or a slow machine is asked before the others, uploads only
its own work, and keeps its unmerged work when new global weights arrive.
"""

from __future__ import annotations

from collections.abc import Sequence

from dd_lightning.protocol import holding
from dd_lightning.protocol.bandwidth.link_plan import LEAST_FAR_S, MOST_LEAD, Participation
from dd_lightning.protocol.members import PAUSED, TRAINING, Member
from dd_lightning.protocol.run_state import RunState

SLOW = 1.5  # a machine is slow if its step takes so many times as long as the others'


def plan(run: RunState, now: float) -> None:
    """Bring every live learner's `Participation` up to date with the measurements."""
    links = run.links
    algorithm = run.config.algorithm
    if not links.fit_allowances(now):
        return
    nearest_s = min(map(links.travel_s, run.in_state(TRAINING, PAUSED)), default=0.0)
    grace_s = max(LEAST_FAR_S, (algorithm.grace_cap_steps - 1) * links.step_s)
    for member in run.live:
        link = links.of(member)
        travel_s = links.travel_s(member)
        is_thin = links.is_thin(link.up) or links.is_thin(link.down)
        is_far = travel_s > nearest_s + grace_s
        is_slow = member.pace.step_s > SLOW * run.step_s > 0 and algorithm.shares_clock
        if not (is_thin or is_far or is_slow):
            link.part = Participation(lead_s=travel_s, kept=link.part.kept)
            continue
        # The margin covers jitter and TCP's slow start. Without it a late link would rest, begin
        # slowly after the rest, and be late again.
        room_s = MOST_LEAD * links.cycle_s - travel_s - 2 * (member.steps.value or 0.0)
        link.part = Participation(
            bits=link.up.allowance.bits,
            lead_s=travel_s + max(0.0, min(link.margin_s, room_s)),
            takes_turns=is_thin,
            kept=link.part.kept,
        )


def roster(run: RunState, members: Sequence[Member], number: int, now: float) -> list[Member]:
    """Return those of these learners whose turn it is in the round with this number."""
    links = run.links
    fragment = run.book.fragment_of(number)
    for part in map(links.part, members):
        if part.bits:
            part.kept.add(fragment)
    # Learners' turns are offset from each other, so that every round gets some of them.
    skipped = [
        member
        for member in members
        if _skips(run, member, fragment, number + member.data_slot, now)
    ]
    asked = {member.learner for member in members} - {member.learner for member in skipped}
    behind = asked & {member.learner for member in members if awaits_base(run, member, fragment)}
    skipped.sort(key=lambda member: (links.is_stale(member, fragment), links.of(member).full_s))
    for member in skipped:  # fresh weights and fast links first
        # A quorum is asked in any case. Stale work is taken only if no better is to come.
        if len(asked - behind) >= run.config.quorum:
            break
        if not (links.is_stale(member, fragment) and run.in_state(PAUSED)):
            asked.add(member.learner)
    return [member for member in members if member.learner in asked]


def awaits_base(run: RunState, member: Member, fragment: int) -> bool:
    """Whether the learner can answer only after a download, which may queue behind many others."""
    needs_base = not upload_bits(run, member, fragment)
    is_coming = fragment in member.outbox.waiting or fragment in member.outbox.under_way
    return needs_base and is_coming


def has_late_work(run: RunState, member: Member, fragment: int) -> bool:
    """Whether the learner has returned with work that is to be added to a version it lacks."""
    held = member.versions[fragment]
    links = run.links
    is_as_returned = holding.is_as_joined(member, fragment)
    is_kept = fragment in links.part(member).kept and not links.is_stale(member, fragment)
    return is_as_returned and is_kept and held < run.versions[fragment]


def upload_bits(run: RunState, member: Member, fragment: int) -> int:
    """Return `Pull.bits` for the learner's next upload of a fragment."""
    part = run.links.part(member)
    if member.apart is not None:
        return part.bits or run.links.full.bits
    if holding.is_pulled_as_held(member, fragment):
        return 0
    bits = part.bits or (run.links.full.bits if fragment in part.kept else 0)
    return bits if member.versions[fragment][0] == run.epoch else 0


def _skips(run: RunState, member: Member, fragment: int, number: int, now: float) -> bool:
    """Whether a learner sits this round out: its work is stale, or its link is thin."""
    link = run.links.of(member)
    # The work of a learner that is apart was judged as a whole, so that all fragments get it.
    is_stale = not member.apart and run.links.is_stale(member, fragment)
    if not link.part.takes_turns:
        return is_stale and bool(upload_bits(run, member, fragment))
    if is_stale:
        return True
    applied = member.versions[fragment]
    newest = run.versions[fragment]
    if any(applied < version < newest for version in member.outbox.versions(fragment)):
        return True  # it would hear of two merges in the wrong order
    return now < link.rests_until_s or not link.up.allowance.has_turn(number, len(run.versions))
