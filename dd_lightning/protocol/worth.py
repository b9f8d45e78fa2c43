"""Measures a learner's whole model, and compares it with the global one.

A model's *worth* is the tokens in its poorest fragment. The *limit* is three rounds of steps, or
three turns of a link that needs longer. A learner *follows* while its weights are on the global
line and within the limit. Otherwise it is *apart*: it trains on, and exchanges only whole models.
"""

from __future__ import annotations

from collections.abc import Sequence
from statistics import fmean

from dd_lightning.protocol import holding
from dd_lightning.protocol.learner_core import NOTHING_HELD
from dd_lightning.protocol.members import JOINING, Member, Standing
from dd_lightning.protocol.messages import Contents
from dd_lightning.protocol.run_state import RunState

LIMIT_ROUNDS = 3
MARGIN = 1.2  # on a link's measured time, so that a pass of differences stays within the limit
MOST_MISSED_SHARE = 0.2  # of an outage's steps: pauses and uneven speeds explain as much


def round_steps(run: RunState) -> float:
    """Return the run's steps between two merges of a fragment, as planned or as observed."""
    planned = run.config.algorithm.sync_every * run.links.stretch
    return max(planned, run.lineage.usual_steps)


def global_step(run: RunState) -> int:
    """Return the step of the schedule that the global weights are worth.

    It is that of the newest fragment, which is half a round ahead of the mean while fragments take
    turns. The first ones after a pause in the merges are far ahead, and must not speak for all.
    """
    steps = run.lineage.steps
    is_in_turns = max(steps) - fmean(steps) <= round_steps(run)
    return max(steps) if is_in_turns else round(fmean(steps) + round_steps(run) / 2)


def limit(run: RunState, member: Member) -> float:
    """Return by how many of the run's steps the learner and the global model may differ."""
    link = run.links.of(member)
    turn = round_steps(run) / min(link.up.allowance.share, link.down.allowance.share)
    carried = len(run.versions) * link.full_s / run.links.step_s if run.links.step_s else 0.0
    return LIMIT_ROUNDS * max(turn, MARGIN * carried)


def measure(run: RunState, member: Member) -> Standing:
    """Return the standing of a learner that has so far followed, or has just joined."""
    if NOTHING_HELD in member.versions:
        return Standing(member.account)
    join = member.join
    bases = []
    own = []
    for fragment, version in enumerate(member.versions):
        weights = run.lineage.held_by(member, fragment)
        lag = run.versions[fragment][1] - version[1]
        step = max(0, run.lineage.contents(fragment).step - round(lag * round_steps(run)))
        bases.append(join.contents_of(fragment, version) or Contents(weights.inherited, step))
        # An account lacks the work of a snapshot that was committed and not installed.
        is_as_joined = holding.is_as_joined(member, fragment) and not member.installed
        own.append(member.work(fragment)[1] if is_as_joined else weights.own)
    return Standing(member.account, tuple(member.versions), bases, own, member.account.odometer)


def own_steps(run: RunState, member: Member, standing: Standing) -> list[float]:
    """Return how many of the learner's own steps each fragment holds."""
    batch = run.sizes.batch_of(member) or 1
    return [tokens / batch for tokens in standing.own]


def step_of(run: RunState, member: Member, standing: Standing) -> int:
    """Return the step of the schedule that these weights are worth.

    A step with a small batch counts by its tokens, and a quick one by its time. A learner whose
    link takes turns keeps its steps on top of those that others made at the same time.
    """
    sizes = run.sizes
    each = sizes.worth(sizes.batch_of(member)) * min(1.0, sizes.run_steps_in_one_of(member))
    pairs = zip(standing.bases, own_steps(run, member, standing), strict=True)
    held = round(max(base.step + each * steps for base, steps in pairs))
    stacked = limit(run, member) / LIMIT_ROUNDS - round_steps(run)
    position = run.progress if member.state == JOINING else member.pace.position
    return position if 0 < held - position <= stacked else held


def _unmerged(run: RunState, member: Member, standing: Standing) -> float:
    """Return for how many of the run's steps the learner has trained without a merge."""
    return max(own_steps(run, member, standing)) * run.sizes.run_steps_in_one_of(member)


def repeats_steps(run: RunState, member: Member, standing: Standing) -> bool:
    """Return whether the learner's schedule has been behind its weights for more than the limit.

    It follows the run's, which a poorer model does not move. So that model must not grow on.
    """
    since = (member.account.odometer - standing.odometer) / (run.sizes.batch_of(member) or 1)
    ahead = step_of(run, member, standing) - run.progress
    return min(since * run.sizes.run_steps_in_one_of(member), ahead) > limit(run, member)


def merges_behind(run: RunState, standing: Standing) -> float:
    """Return the most merges that a fragment lacks; infinity if it is not on the global line."""
    lineage = run.lineage
    return max(
        lineage.lag(fragment, version, base.tokens)
        for fragment, (version, base) in enumerate(
            zip(standing.versions, standing.bases, strict=True)
        )
    )


def is_near(run: RunState, member: Member, standing: Standing) -> bool:
    """Return whether the learner's bases are on the global line, and within the limit."""
    return merges_behind(run, standing) * round_steps(run) <= limit(run, member)


def follows(run: RunState, member: Member, standing: Standing) -> bool:
    """Return whether single fragments may be exchanged with a learner of this standing.

    Each start of the syncer begins a new line, since no change leads from its earlier versions.
    """
    return min(standing.versions)[0] == run.epoch and is_short(run, member, standing)


def is_short(run: RunState, member: Member, standing: Standing) -> bool:
    """Return whether the learner is near the global model, and that has not stood still for over
    two thirds of the limit. The last third passes while the fragments take their turns."""
    if not is_near(run, member, standing):
        return False
    missed = merges_behind(run, standing) * round_steps(run)
    return _unmerged(run, member, standing) - missed <= limit(run, member) * 2 / 3


def ends_the_passes(run: RunState, member: Member, standing: Standing) -> bool:
    """Return whether a source that has installed a commit follows again.

    All of its fragments have the same unmerged steps, so a quick link must stay well within the
    limit. Over a thin one no pass is that short, but the last merge would not wait for its steps.
    """
    most = limit(run, member)
    if most > LIMIT_ROUNDS * round_steps(run):
        is_soon = not (member.finals and any(standing.own))
    else:
        is_soon = _unmerged(run, member, standing) <= most / 2
    return is_soon and follows(run, member, standing)


def is_whole(run: RunState, member: Member, standing: Standing) -> bool:
    """Return whether the learner's fragments are of about one step.

    A first download over a thin link brings fragments of different ages, until later ones follow.
    """
    each = run.sizes.run_steps_in_one_of(member)
    own = own_steps(run, member, standing)
    pairs = zip(standing.bases, own, strict=True)
    least = min(base.step + each * (steps - min(own)) for base, steps in pairs)
    return max(base.step for base in standing.bases) - least <= limit(run, member)


def is_richer(
    run: RunState, member: Member, standing: Standing, worth: int, is_contested: bool = True
) -> bool:
    """Return whether the learner's model should take the place of one with that worth.

    It must exceed it by half of the tokens that the other model has beyond the learner's base, so
    it needs 1.5 times their number. A model that `is_contested`, since others train on it, must
    also be exceeded by the limit.
    """
    # Without a checkpoint, the global weights are some learner's as well.
    is_rebuilt = run.history.resumed and run.history.restored_training is None
    if not standing.bases or not (is_rebuilt or is_whole(run, member, standing)):
        return False
    missed = max(0, worth - min(base.tokens for base in standing.bases))
    steps = limit(run, member) / run.sizes.run_steps_in_one_of(member) if is_contested else 0
    return standing.worth - worth > steps * run.sizes.batch_of(member) + missed / 2


def companions(
    run: RunState, models: Sequence[tuple[Member, Standing]]
) -> list[tuple[Member, Standing]]:
    """Return the richest of these models, followed by those that may be averaged with it.

    One that continues the global model yields only to a model that could replace it.
    """
    ranked = sorted(models, key=lambda model: -model[1].worth)
    ahead = [model for model in ranked if model[1].worth > run.lineage.worth]
    best = next((model for model in ahead if continues(run, *model)), ranked[0])
    if is_richer(run, *ranked[0], best[1].worth):
        best = ranked[0]
    others = [model for model in ranked if model is not best]
    return [best, *(model for model in others if _goes_with(run, model, best))]


def continues(run: RunState, member: Member, standing: Standing) -> bool:
    """Return whether the model is near the global one, and has merges or a commit of this start."""
    is_of_this_start = bool(standing.bases) and min(standing.versions)[0] == run.epoch
    return is_of_this_start and not run.lineage.is_as_restored and is_near(run, member, standing)


def _goes_with(
    run: RunState, model: tuple[Member, Standing], best: tuple[Member, Standing]
) -> bool:
    """Return whether a model comes from the best one's line, and would not dilute its steps."""
    _, standing = model
    _, other = best
    most = max(limit(run, model[0]), limit(run, best[0]))
    is_one_start = max(standing.versions)[0] == max(other.versions)[0]
    are_near = is_near(run, *model) and is_near(run, *best)
    if not (is_one_start or are_near or standing.bases == other.bases):
        return False
    apart = max(base.step for base in other.bases) - max(base.step for base in standing.bases)
    own = _unmerged(run, *model)
    # A site that has lost the syncer first is taken if it brings more than it lacks. Many steps
    # in a single merge are a commit, which may already hold its work.
    merges = max(number for _, number in other.versions) - max(n for _, n in standing.versions)
    if abs(apart) > most and not (own > 2 * abs(apart) and abs(merges) > 1):
        return False
    # A speed is measured over a few steps, and may have been another in the outage.
    as_quick = max(own_steps(run, *model)) * run.sizes.run_steps_in_one_of(best[0])
    lacking = apart + _unmerged(run, *best) - max(own, as_quick)
    return lacking <= max(most, MOST_MISSED_SHARE * _unmerged(run, *best))
