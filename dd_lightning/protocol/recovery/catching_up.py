"""Decides which fragments a survivor brings up to date before a recovery takes them.

A thin link may have left some of its fragments on old versions. Taking those would undo merges, and
overwriting them would lose the outage's training. So the survivor *catches up*: it adds its own
work to the newest version, and then uploads the result like its other fragments.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Protocol

from dd_lightning.protocol.bandwidth.links import LinkedRun, Links
from dd_lightning.protocol.learner_core import NOTHING_HELD
from dd_lightning.protocol.members import Member
from dd_lightning.protocol.messages import Version
from dd_lightning.protocol.recovery.lineage import NEAR, Lineage


class RecoveringRun(LinkedRun, Protocol):
    """What this module uses of the `RunState`."""

    links: Links
    lineage: Lineage


@dataclass(slots=True)
class CatchUp:
    """How far one fragment of a survivor has come."""

    version: Version | None = None  # to which it has added its work; None: it has yet to
    cancelled: int = 0  # rounds that have waited for that in vain


def can_catch_up(run: RecoveringRun, member: Member, fragment: int, round_tokens: float) -> bool:
    """Return whether catching up would bring the fragment nearer to the learner's others."""
    join = member.join
    # In weights from a file, a learner cannot tell its own work from their version.
    is_from_file = fragment >= len(join.received) or join.received[fragment] == NOTHING_HELD
    if not run.links.adapts or is_from_file or member.finals or not join.versions:
        return False
    lineage = run.lineage
    sync_every = run.config.algorithm.sync_every
    held = lineage.held_by(member, fragment)
    # A newest version with fewer tokens than the learner's own is of another line.
    is_on_the_line = held.inherited <= lineage.contents(fragment).tokens
    is_earlier = held.version[0] < run.epoch
    has_missed_merges = is_earlier and is_on_the_line and not lineage.admits(fragment, held)
    is_recovered = lineage.is_replaced(fragment, (run.epoch, 0))
    own = [member.work(index)[0] for index in range(len(join.versions))]
    # The fragments are judged together, since the learner trains on all until each is recovered.
    if not has_missed_merges or is_recovered or max(own) < NEAR * sync_every:
        return False
    # This counts steps, and not tokens: a missed merge may hold a peer's work of the same time.
    reached = [number * sync_every + own[index] for index, (_, number) in enumerate(join.versions)]
    newest = run.versions[fragment][1] * sync_every
    if held.tokens > lineage.contents(fragment).tokens + NEAR * round_tokens:
        otherwise = reached[fragment]  # the recovery would take its weights as they are
    else:
        otherwise = newest - NEAR * sync_every  # the download would also overwrite later steps
    return abs(newest + held.steps - max(reached)) < max(reached) - otherwise
