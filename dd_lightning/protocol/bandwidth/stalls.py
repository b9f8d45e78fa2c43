"""Finds learners that train while none of their work is merged, and names the cause."""

from __future__ import annotations

from dataclasses import dataclass

from dd_lightning.protocol.bandwidth.link_plan import WHOLE_BITS, cost
from dd_lightning.protocol.members import LOST, PAUSED, TRAINING, Member
from dd_lightning.protocol.rounds import PATIENCE
from dd_lightning.protocol.run_state import RunState

CHECK_EVERY_S = 1.0
STALL_H = 3  # times `sync_every` steps without a merge, before it is called a stall


@dataclass(slots=True)
class _SinceMerge:
    """One process of a learner, since its work was last merged."""

    incarnation: str
    merged: int  # tokens, summed over fragments
    step: int
    seen_s: float  # when it was last found connected
    trained_s: float = 0.0  # pauses, outages and recoveries do not count
    uploads: int = 0


class Stalls:
    """Reports each stall as a problem of the run, until that learner is merged again or is gone."""

    def __init__(self, run: RunState) -> None:
        self.run = run
        self._since: dict[str, _SinceMerge] = run.by_learner({})
        self._due_s = 0.0

    def uploaded(self, member: Member) -> None:
        """Count a contribution that has arrived, whether or not it will be merged."""
        if since := self._since.get(member.learner):
            since.uploads += 1

    def check(self, now: float) -> None:
        """Report the stalls that have begun, and end those that are over."""
        if now < self._due_s or not self.run.started:  # that wait has a bound of its own
            return
        self._due_s = now + CHECK_EVERY_S
        run = self.run
        lease_s = self.run.config.timeouts.lease
        for learner, member in run.members.items():
            key = f"stalled {learner}"
            merged = sum(member.account.merged)
            since = self._since.get(learner)
            incarnation = member.join.incarnation
            if since is None or (since.incarnation, since.merged) != (incarnation, merged):
                self._since[learner] = _SinceMerge(incarnation, merged, member.step, now)
                member.stalled = ""
                is_merged = since is not None and since.incarnation == incarnation
                run.end_problem(key, f"learner {learner} is merged again" if is_merged else "")
            elif member.state in (TRAINING, PAUSED):
                is_served = member.apart and now >= member.apart.rests_until_s
                recovers = run.recovery.is_under_way or is_served
                if member.state == TRAINING and now - since.seen_s <= lease_s and not recovers:
                    since.trained_s += now - since.seen_s
                since.seen_s = now
                if self._is_stalled(member, since):
                    member.stalled = self._cause(member, since, now)
                    run.report_problem(
                        key,
                        f"learner {learner} trains, but none of its last "
                        f"{member.step - since.step} steps was merged: {member.stalled}",
                    )
            elif member.state != LOST or now - since.seen_s > lease_s:  # else it may be redialling
                run.end_problem(key)

    def _is_stalled(self, member: Member, since: _SinceMerge) -> bool:
        config = self.run.config
        patience_s = max(config.timeouts.round, PATIENCE * (member.rho_s or 0.0))
        link = self.run.links.of(member)
        if link.up.full_s is None:  # its first upload may be under way, over the thinnest link
            patience_s += self.run.links.upload_s(member)
        if link.part.takes_turns:  # it may have to download the whole model before its next turn
            patience_s += link.down.seconds(cost(WHOLE_BITS) * len(self.run.versions))
        steps = (member.step - since.step) * link.up.allowance.share
        return since.trained_s >= patience_s and steps >= STALL_H * config.algorithm.sync_every

    def _cause(self, member: Member, since: _SinceMerge, now: float) -> str:
        run = self.run
        config = self.run.config
        if config.algorithm.on_lost_quorum == "wait" and len(run.training) < config.quorum:
            return (
                f"{len(run.training)} learners train, fewer than algorithm.quorum="
                f"{config.quorum}, and algorithm.on_lost_quorum is wait"
            )
        closed = [
            round_.closed_s for round_ in run.book.merging.values() if round_.closed_s is not None
        ]
        if closed and now - min(closed) > config.timeouts.round / 2:
            return f"the syncer has been at one merge for {now - min(closed):.0f} s"
        is_refused = member.last_error.startswith(("contribution refused", "round "))
        if since.uploads and is_refused:
            return f"its contributions are refused ({member.last_error})"
        if cause := run.links.cpu_limit(member):
            return cause
        if since.uploads:
            remedy = run.links.remedy(member)
            return f"its contributions arrive after their rounds have closed. {remedy}"
        if run.links.is_overloaded(member):
            return f"its link cannot carry a fragment in every round. {run.links.remedy(member)}"
        if member.outbox.under_way:
            return "its reports arrive, but the global weights do not reach it. Look at its network"
        return (
            "its reports arrive, but its uploads do not. Look at its network (NAT, firewall); if "
            f"an upload takes longer than timeouts.round = {config.timeouts.round:g} s, raise that"
        )
