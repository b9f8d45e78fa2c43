"""Decides whom a round asks during a recovery, and whose weights its merge takes.

The first recovery merge chooses the sources of all fragments. They are the *leader*, whose model
holds the most tokens, and the survivors whose models go with the leader's.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from statistics import fmean, median

from dd_lightning.algorithm import contribution_weight
from dd_lightning.protocol import holding
from dd_lightning.protocol.members import Member
from dd_lightning.protocol.messages import Contribution
from dd_lightning.protocol.recovery.catching_up import can_keep_work
from dd_lightning.protocol.recovery.lineage import FAR, MARGIN, MOST_LAG, Next, Weights
from dd_lightning.protocol.recovery.standings import round_tokens
from dd_lightning.protocol.recovery.survivors import RestartedRun


def whom_to_ask(run: RestartedRun, members: Sequence[Member], fragment: int) -> list[Member]:
    """Return those of these learners whose weights a merge of the fragment could take.

    Nobody is asked while a source catches up, so that round is skipped.
    """
    survivors = run.survivors
    sources = [member for member in survivors.sources if member.live]
    behind = [
        member
        for member in sources
        if survivors.catch_ups.is_due(member, fragment) and survivors.owes(member, fragment)
    ]
    for member in behind:
        survivors.catch_ups.count_miss(member, fragment)
    if behind:
        return []

    def is_of_use(member: Member) -> bool:
        if not holding.is_withheld(member, fragment):
            return True
        return survivors.carries(member, fragment) or survivors.fits(member, fragment)

    if any(survivors.carries(member, fragment) for member in sources):
        return [member for member in members if survivors.is_source(member) and is_of_use(member)]
    others = [member for member in members if not survivors.is_reserve(member)]
    return [member for member in others if is_of_use(member) or not survivors.stands_by(member)]


def next_merge(run: RestartedRun, fragment: int, uploads: Sequence[Contribution]) -> Next:
    """Decide the merge of these contributions, so that it contains the most tokens."""
    lineage = run.lineage
    survivors = run.survivors
    ordinary = lineage.outer_step(fragment, uploads)
    leading = list(filter(survivors.brings, uploads))
    if not leading:
        return ordinary
    sources = survivors.plan.sources if survivors.plan else choose_sources(run, uploads)
    of_sources = [upload for upload in leading if upload.learner in sources]
    richest = lineage.richest(of_sources)
    best = lineage.uploaded(richest)
    takes = []
    tokens = best.inherited
    otherwise = lineage.contents(fragment).tokens
    for upload, is_admitted in zip(uploads, ordinary.takes, strict=True):
        held = lineage.uploaded(upload)
        is_source = sources.get(upload.learner) == upload.incarnation
        lags = survivors.standings.lags(run.members[upload.learner], run.members[richest.learner])
        is_behind = _is_behind(run, held, best, lags[fragment] - median(lags))
        takes.append(is_source and survivors.is_as_held(upload) and not is_behind)
        if takes[-1]:
            tokens += held.own
        elif is_admitted and survivors.plan is None:
            otherwise += held.own
    return lineage.reanchor(fragment, best, tuple(takes)) if tokens > otherwise else ordinary


def _is_behind(run: RestartedRun, held: Weights, best: Weights, extra_lag: float) -> bool:
    """Return whether an earlier failure has left this fragment of a survivor too far behind.

    `extra_lag` is by how much it lags more than that survivor's other fragments.
    """
    lacking = best.inherited - held.inherited
    return extra_lag > 1 or lacking > MARGIN * held.own + FAR * round_tokens(run)


def _is_torn(run: RestartedRun, member: Member, leader: Member, fragments: Sequence[int]) -> bool:
    """Return whether only some of these fragments of a learner could go with the leader's."""
    for learner, other in ((member, leader), (leader, member)):
        lags = run.survivors.standings.lags(learner, other)
        for index in fragments:
            held = run.lineage.held_by(learner, index)
            best = run.lineage.held_by(other, index)
            if _is_behind(run, held, best, lags[index] - median(lags)):
                return True
    return False


def reweighed(run: RestartedRun, uploads: Sequence[Contribution]) -> tuple[Contribution, ...]:
    """Return the contributions to a recovery merge, with the weights that they have in it.

    A weight grows with a learner's unmerged steps, up to 2 H. A source may have only a few of them
    and yet hold much merged work that another one lacks, so it then gets the full weight.
    """
    algorithm = run.config.algorithm
    steps = 2 * algorithm.sync_every
    inherited = [run.lineage.uploaded(upload).inherited for upload in uploads]
    found = []
    for upload, tokens in zip(uploads, inherited, strict=True):
        if upload.work.steps < steps and tokens > min(inherited) + FAR * round_tokens(run):
            own = max(1, round(steps * run.sizes.batch_of(run.members[upload.learner])))
            weight = contribution_weight(own, steps, algorithm.sync_every, algorithm.weights)
            found.append(replace(upload, weight=weight))
        else:
            found.append(upload)
    return tuple(found)


def choose_sources(run: RestartedRun, uploads: Sequence[Contribution]) -> dict[str, str]:
    """Return `Plan.sources` for the recovery that begins with these contributions."""
    links = run.links
    survivors = run.survivors
    leading = [run.members[upload.learner] for upload in uploads if survivors.brings(upload)]

    def holds_up(member: Member) -> bool:
        is_thin = links.adapts and links.is_overloaded(member)
        return is_thin and links.holds_up(member, list(survivors.equals(member, leading)))

    def tokens_of(member: Member) -> int:
        return min(survivors.standings.tokens(member))

    quick = [member for member in leading if not holds_up(member)]
    leader = max(quick, key=tokens_of)
    richest = max(leading, key=tokens_of)
    withheld = holding.withheld_from(leader)
    fragments = [fragment for fragment in withheld if survivors.carries(leader, fragment)]
    fragments = fragments or [uploads[0].work.fragment]
    chosen = {}
    for upload in uploads:
        member = run.members[upload.learner]
        is_left_out = holds_up(member) or would_dilute(run, member, richest, fragments)
        is_left_out = is_left_out or _is_torn(run, member, leader, fragments)
        if member is leader or (_goes_with(run, member, leader, fragments) and not is_left_out):
            chosen[upload.learner] = upload.incarnation
    return chosen


def _goes_with(run: RestartedRun, member: Member, leader: Member, fragments: Sequence[int]) -> bool:
    """Return whether these fragments of a learner are averaged with the leader's.

    A site that has lost the syncer before the others lacks their last merges. It is taken if it
    brings more than it lacks.
    """
    lineage = run.lineage
    is_whole = all(holding.is_withheld(member, fragment) for fragment in fragments)
    if not (is_whole and run.survivors.standings.knows(member)):
        return False
    merges_apart = []  # in the fragments in which both are on one line of versions
    surplus = on_the_line = 0
    for fragment in fragments:
        held = lineage.held_by(member, fragment)
        best = lineage.held_by(leader, fragment)
        # Each start names the checkpoint's version anew, so both may have trained on that one.
        are_on_the_checkpoint = all(
            lineage.continues(fragment, weights) and weights.version[1] <= run.versions[fragment][1]
            for weights in (held, best)
        )
        if held.version[0] == best.version[0] or are_on_the_checkpoint:
            merges_apart.append(abs(held.version[1] - best.version[1]))
        surplus += held.tokens - best.inherited
        on_the_line += lineage.continues(fragment, held)
    if len(merges_apart) == len(fragments) and fmean(merges_apart) <= MOST_LAG:
        return True
    return bool(merges_apart) and surplus > 0 and 2 * on_the_line > len(fragments)


def would_dilute(
    run: RestartedRun, member: Member, richest: Member, fragments: Sequence[int]
) -> bool:
    """Return whether the average would lose many of the richest survivor's steps, which this one
    has missed. That keeps it out only if it can add its own work to the result instead."""
    can_add = all(can_keep_work(run, member, fragment) for fragment in fragments)
    is_too_late_to_add = run.links.adapts and bool(member.finals)
    return (can_add or is_too_late_to_add) and fmean(
        run.survivors.standings.lags(member, richest)
    ) > 1
