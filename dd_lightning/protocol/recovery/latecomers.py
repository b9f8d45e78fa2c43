"""Keeps a merge that brings the work of many rounds from being averaged away.

Such a merge follows an outage, a slow recovery or a stall. A *latecomer* has missed many of its
steps. The average would lack a part of them, and no later round makes up for that. Who is late
differs from one fragment to the next, so the fragments would end with different training.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

from dd_lightning.protocol.members import Member
from dd_lightning.protocol.messages import Contribution
from dd_lightning.protocol.recovery.lineage import NEAR
from dd_lightning.protocol.recovery.standings import MOST_MISSED_SHARE, most_missed_steps
from dd_lightning.protocol.recovery.survivors import RestartedRun


def without_latecomers(
    run: RestartedRun, members: Sequence[Member], fragment: int, passed_steps: int
) -> Sequence[Member]:
    """Return the learners that a round asks, so many steps after the fragment's last one.

    If most of the work is behind a thin link, a latecomer would close the round before it arrives.
    """
    links = run.links
    most_missed = most_missed_steps(run)
    if passed_steps <= most_missed or fragment in run.fragments.reanchor:
        return members
    steps = {}  # how many of the passed steps each learner's unmerged work spans
    tokens = {}  # its tokens in that span
    for member in members:
        batch = run.sizes.batch_of(member)
        per_step = batch * links.step_s / (member.steps.value or math.inf)
        is_replaced = run.lineage.is_replaced(fragment, member.versions[fragment])
        is_void = is_replaced or links.is_stale(member, fragment)
        pending = member.account.pending(fragment)
        if is_void:
            pending = run.survivors.since_version(member, fragment)
        tokens[member.learner] = min(pending, passed_steps * per_step)
        steps[member.learner] = tokens[member.learner] / (per_step or math.inf)
    holder = max(members, key=lambda member: tokens[member.learner], default=None)
    if holder is None or not links.part(holder).bits:
        return members
    least = steps[holder.learner] - most_missed
    others = [member for member in members if steps[member.learner] >= least]
    return others if len(others) >= run.config.quorum else members


def brings_an_outage(run: RestartedRun, uploads: Sequence[Contribution], merged_at: int) -> bool:
    """Return whether these are the first uploads of a fragment after all learners were cut off.

    They are averaged as after a crash, since an outer step on so much work would overshoot.
    `merged_at` is the run's clock at the fragment's last merge.
    """
    most_missed = most_missed_steps(run)
    outage = run.clock.outage
    if len(outage) <= most_missed or merged_at > outage.start:
        return False
    return any(
        upload.work.steps > most_missed and upload.work.base[0] == run.epoch for upload in uploads
    )


def diluting(
    run: RestartedRun, uploads: Sequence[Contribution], stretch: float
) -> list[Contribution]:
    """Return the latecomers' uploads to a closing round, which spans `stretch` planned ones.

    A recovery merge has none, since it takes the same learners in all fragments.
    """
    passed_steps = stretch * run.config.algorithm.sync_every
    is_long = run.links.adapts and passed_steps > most_missed_steps(run)
    if not is_long or any(map(run.survivors.brings, uploads)):
        return []

    def steps_of(upload: Contribution) -> float:
        """Return for how many of the run's steps the upload's learner has trained."""
        step_s = run.members[upload.learner].steps.value
        run_step_s = run.links.step_s
        steps = upload.work.steps * (step_s / run_step_s if step_s and run_step_s else 1.0)
        return min(steps, passed_steps)

    most = steps_of(run.lineage.richest(uploads))
    usual = NEAR * run.config.algorithm.sync_every * run.links.stretch
    least = most - max(usual, MOST_MISSED_SHARE * most)
    late = [upload for upload in uploads if steps_of(upload) < least]
    return late if len(uploads) - len(late) >= run.config.quorum else []
