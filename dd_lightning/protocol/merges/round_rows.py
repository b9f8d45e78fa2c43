"""Writes the tape's rows for a round's contributions and its merge."""

from __future__ import annotations

from dataclasses import asdict

from dd_lightning.protocol.actions import Merge, MergeResult
from dd_lightning.protocol.members import PAUSED
from dd_lightning.protocol.messages import Contribution, ContributionHeader
from dd_lightning.protocol.run_state import Round, RunState


def record_contribution(
    run: RunState, held: Contribution, verdict: str, staleness: int | None = None
) -> None:
    """Write a contribution's row once its verdict is final. Its `t_s` is the time of arrival."""
    header = held.header
    assert isinstance(header, ContributionHeader)
    run.write_row(
        "contribution",
        t_s=held.arrived_s,
        epoch=header.epoch,
        round=header.round,
        fragment=header.fragment,
        learner=held.learner,
        generation=header.generation,
        step=header.step,
        steps=header.steps,
        tokens=header.tokens,
        base_version=list(header.base),
        digest=header.payload.digest,
        verdict=verdict,
        weight=held.weight if verdict == "accepted" else 0.0,
        odometer=header.odometer,
        bytes=header.payload.num_bytes,
        kind=header.payload.kind,
        bits=header.bits,
        final=header.final,
        staleness=staleness,
    )


def record_merge(
    run: RunState,
    round_: Round,
    merge: Merge,
    result: MergeResult,
    used: list[Contribution],
    now: float,
) -> None:
    """Write a merge's row, and note for each learner that was asked whether it took part."""
    quorum_s = round_.quorum_s if round_.quorum_s is not None else round_.opened_s
    of_pass = {"first_of_pass": round_.first_of_pass, "keeps_momentum": merge.keeps_momentum}
    run.write_row(
        "merge",
        epoch=merge.epoch,
        round=merge.round,
        fragment=merge.fragment,
        version=list(run.versions[merge.fragment]),
        contributors=[held.learner for held in used],
        weights=[held.weight for held in used],
        quorum_s=quorum_s - round_.opened_s,
        grace_s=(round_.closed_s or now) - quorum_s,
        agreement=result.agreement,
        digest=result.digest,
        tokens_merged=run.tokens_merged,
        tokens_contained=run.lineage.contents(merge.fragment).tokens,
        reanchor=merge.reanchor,
        last=round_.last,
        outer_norm=result.outer_norm,
        norms=dict(result.norms),
        cosine=result.cosine,
        merge_s=result.seconds,
        rule=merge.rule,
        progress=run.progress,
        stretch=merge.stretch,
        downloads={name: value for name, value in asdict(merge.downloads).items() if value},
        opened_s=round_.opened_s,
        clock=dict(sorted(run.fragments.contains[merge.fragment].items())),
        **(of_pass if round_.first_of_pass else {}),
        **({"logged": dict(result.logged)} if result.logged else {}),
    )
    for learner in round_.roster:
        member = run.members[learner]
        took_part = any(held.learner == learner for held in used)
        if took_part or member.state != PAUSED:  # a pause says nothing of its link or its speed
            member.took_part.append(took_part)
        while len(member.took_part) > 4 * len(run.versions):
            member.took_part.popleft()
