"""What is told about a run while it goes on: advice to the operator, and the run's status.

Advice names its remedy. It is said once, and the status shows it for as long as it holds: who
contributes to too few rounds and why; fragments that are merged less often than every H steps;
merged fragments that reach their learners so late that much of the work is overwritten.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable
from statistics import fmean, median_low
from typing import Any

from dd_lightning.algorithm.fragments import split_name
from dd_lightning.algorithm.grace import quantile
from dd_lightning.protocol.accounts import element_weighted
from dd_lightning.protocol.bandwidth.link_plan import LATE_SHARE
from dd_lightning.protocol.members import LOST, TRAINING, Member, median_rho, median_step
from dd_lightning.protocol.messages import Applied, ContributionHeader, RoundKey
from dd_lightning.protocol.pacing import FEW_LEARNERS
from dd_lightning.protocol.recovery.gathering import AWAITED
from dd_lightning.protocol.rounds import PATIENCE
from dd_lightning.protocol.run_state import Round, RunState
from dd_lightning.protocol.schedule import Schedule

SLOW_FACTOR = 1.5  # a step so much above the median names the step, else the link
RATE_FACTOR = 3.0  # learning rates that differ by more are a warning
SPARSE_FACTOR = 1.25  # effective H above so many H
FAR_FACTOR = 2.0  # up to so many H it may be a busy moment, and has to last for timeouts.round
QUICK_S = 0.5  # H steps that take less leave processes no time to answer, on whatever link
ROUNDS_SEEN = 4  # merges per fragment before anything is said
RATE_S = 60.0  # merges a minute are counted over the last so many seconds
RATE_MERGES = 256  # at most


class Advice:
    """Watches contributions, merges and applies; speaks through `RunState.warn_once`."""

    def __init__(self, run: RunState, schedule: Schedule) -> None:
        self.run, self.schedule = run, schedule
        # by learner and fragment: the round and the step
        self.snapshots: dict[str, dict[int, tuple[RoundKey, int]]] = run.by_learner({})
        # by learner: its generation, and the overwritten steps that a warning has named in that
        self._overwritten: dict[str, tuple[int, int]] = run.by_learner({})
        self.began: tuple[int, int] | None = None  # run clock and merges at the first merge seen
        self._began_s = 0.0
        self.merged_s: deque[float] = deque(maxlen=RATE_MERGES)
        self._merged_at: deque[int] = deque()  # the run clock at each merge of the last `window`

    @property
    def window(self) -> int:
        """Merges over which is judged: 4P."""
        return ROUNDS_SEEN * max(1, len(self.run.versions))

    def contributed(self, member: Member, message: ContributionHeader) -> None:
        """Remember at which step the newest snapshot of a fragment was taken."""
        key = (message.epoch, message.round)
        self.snapshots.setdefault(member.learner, {})[message.fragment] = (key, message.step)

    def applied(self, member: Member, message: Applied) -> None:
        """A merged snapshot has come back to its learner."""
        self._name_overwritten(member, message)
        taken = self.snapshots.get(member.learner, {}).get(message.fragment)
        if message.settled is None or taken is None or taken[0] != message.settled:
            return
        self.run.links.delay.add(message.step - taken[1])
        late, algorithm = self.run.links.delay.value or 0.0, self.run.config.algorithm
        every, loses = algorithm.sync_every, algorithm.apply == "overwrite"
        if loses and self.run.merges >= self.window and late > LATE_SHARE * every:
            self.run.warn_once(
                "latency",
                f"a merged fragment reaches its learner {late:.1f} steps after the snapshot, more "
                f"than H/5 of algorithm.sync_every={every}, and an overwrite loses those steps: "
                f"sync_every >= {math.ceil(late / LATE_SHARE)} or a faster link would do. "
                "algorithm.apply=auto keeps those steps, in a new run",
            )
        else:
            self.run.withdraw("latency")

    def _name_overwritten(self, member: Member, message: Applied) -> None:
        """Warn if new global weights have replaced many of a learner's steps, for any reason."""
        run, config = self.run, self.run.config
        made, tokens = message.step - member.join.step, message.odometer - member.join.odometer
        if not tokens:  # no step since it has joined again
            made, tokens = message.step, message.odometer
        steps = (message.tokens_before - message.tokens) * made // max(1, tokens)
        is_long = steps * run.step_s > config.timeouts.round / 2
        generation, named = self._overwritten.get(member.learner, (0, 0))
        least = ROUNDS_SEEN * config.algorithm.sync_every
        if generation == member.generation:  # a slow download overwrites ever more
            least += named
        if is_long and steps > least and not message.reload:
            self._overwritten[member.learner] = (member.generation, steps)
            run.end_problem(f"overwritten {member.learner}")
            run.warn_once(
                f"overwritten {member.learner}",
                f"about {steps} steps of learner {member.learner} are not in the model: the global "
                "weights of a fragment have overwritten them, after merges without this learner",
            )

    @property
    def effective_h(self) -> float | None:
        """Steps of the run clock between two merges of a fragment; None before it can be told."""
        run = self.run
        if self.began is None or run.merges <= self.began[1]:
            return None
        steps, merges = run.clock.value - self.began[0], run.merges - self.began[1]
        return steps * len(run.versions) / merges

    def _recent_h(self) -> int:
        """Return the usual steps between two of a fragment's last merges.

        Unlike `effective_h` it ignores a single jump of the clock, as when the learner that has
        set the pace leaves.
        """
        clocks = list(self._merged_at)
        pairs = zip(clocks, clocks[len(self.run.versions) :], strict=False)
        return median_low(later - earlier for earlier, later in pairs)

    def merges_per_minute(self, now: float) -> float:
        """Over the last minute, or over as much of it as the last merges reach back."""
        while self.merged_s and self.merged_s[0] < now - RATE_S:
            self.merged_s.popleft()
        if len(self.merged_s) < 2 or now <= self.merged_s[0]:
            return 0.0
        return 60.0 * (len(self.merged_s) - 1) / (now - self.merged_s[0])

    def merged(self, now: float) -> None:
        """Are fragments merged about every H steps?"""
        run = self.run
        self.merged_s.append(now)
        self._merged_at.append(run.clock.value)
        if len(self._merged_at) > self.window:
            self._merged_at.popleft()
        # whole uploads say nothing of the usual pace
        if self.began is None or not run.lineage.has_grown:
            self.began = (run.clock.value, run.merges)
            self._began_s = now
        effective, every = self.effective_h, run.config.algorithm.sync_every
        if effective is None or run.merges - self.began[1] < self.window:
            return
        step_s = median_step(run.training) or 0.0
        has_lasted = now >= self._began_s + run.config.timeouts.round
        most = every * (SPARSE_FACTOR if has_lasted else FAR_FACTOR)
        if run.links.stretch > 1:  # the rounds follow the links, as a note has said
            self.began = None
            run.withdraw("effective_h")
        elif self._recent_h() <= SPARSE_FACTOR * every:
            run.withdraw("effective_h")
        elif effective > most and step_s * every > QUICK_S:
            remedy = f"give the links {effective / every:.1f} times the bandwidth"
            remedy += " (if they are not full, give the syncer more CPU time)"
            if self.schedule.room.num_fitting < (wanted := self.schedule.most_in_flight):
                remedy = f"allow the syncer more memory with algorithm.max_in_flight={wanted}"
            if any(map(run.links.cpu_limit, run.training)):
                remedy = "give the learners more CPU cores to encode and decode"
            fastest_s = min((one.steps.value or step_s for one in run.live), default=step_s)
            if step_s > SLOW_FACTOR * fastest_s and (median_rho(run.training) or 0.0) < step_s:
                effective *= fastest_s / step_s  # in steps of most learners, for which rounds wait
                if effective <= SPARSE_FACTOR * every:
                    return
                remedy = f"even out the learners' steps ({fastest_s:.3g} s beside {step_s:.3g} s)"
            run.warn_once(
                "effective_h",
                f"each fragment is merged every {effective:.0f} steps, algorithm.sync_every is "
                f"{every}: set it to {math.ceil(effective)}, or {remedy}",
            )

    def compare_rate(self, member: Member, rate: float | None, slack: int) -> None:
        """Warn of a learning rate that stays far from most others', for longer than positions
        that differ by `slack` steps can explain."""
        run, pace = self.run, member.pace
        rate = pace.rate = rate if rate is not None and math.isfinite(rate) else None
        if member.step % max(1, len(run.members) // FEW_LEARNERS) and run.pacer.is_active:
            return  # a comparison looks at all learners, so a large run makes it less often
        others = [one for one in run.training if one is not member and one.pace.rate is not None]
        rates = [(one.pace.rate or 0.0, one.learner) for one in others if rate is not None]
        far = [one for one in rates if max(one[0], rate) > RATE_FACTOR * min(one[0], rate)]
        if 2 * len(far) <= len(rates) or pace.rate_agreed is None:
            pace.rate_agreed = (run.progress, member.step)
            for _, other in set(rates) - set(far) if run.notices.warned else ():
                run.withdraw(_rate_key(member.learner, other))
        elif (
            run.progress > pace.rate_agreed[0] + 4 * slack and member.step > pace.rate_agreed[1] + 4
        ):
            other_rate, other = far[0]
            run.warn_once(
                _rate_key(member.learner, other),
                f"learner {member.learner} trains at learning rate {rate:.3g} (step "
                f"{pace.position}), learner {other} at {other_rate:.3g} (step "
                f"{run.members[other].pace.position}). Unless that is meant, give them the same "
                "schedule and max_steps, and let it follow the run: hand the scheduler to the "
                "loop, or compute the rate from `learner.steps`.",
            )

    def left(self, member: Member) -> None:
        """Withdraw the advice on how a learner trains, since it no longer does."""
        self.run.withdraw(f"slow {member.learner}")
        self.run.withdraw(f"cpu {member.learner}")
        for other in self.run.members:
            self.run.withdraw(_rate_key(member.learner, other))

    def name_the_slow(self, member: Member) -> None:
        """A learner that contributes to fewer than half of 4P rounds is named, with the cause."""
        took = member.took_part
        if sum(took) * 2 >= len(took):
            self.run.withdraw(f"slow {member.learner}")
            return
        if member.state != TRAINING or len(took) < self.window:
            return
        if not self.run.health.is_sound(member.learner):
            return  # the guard has named the cause
        links, trained_s = self.run.links, member.stepped_s - (member.first_step_s or 0.0)
        if links.of(member).up.full_s is None and trained_s < PATIENCE * links.upload_s(member):
            return  # the advice depends on its first upload, which may be under way
        step, median = member.steps.value, median_step(self.run.training)
        slow_step = step is not None and median is not None and step > SLOW_FACTOR * median
        if (median or 0.0) * self.run.config.algorithm.sync_every < QUICK_S:
            return
        if slow_step:
            cause = (
                f"its step ({step:.3f} s, median {median:.3f} s). Give it a smaller batch, or "
                "raise algorithm.sync_every: it needs three steps between two merges"
            )
        else:
            cause = self.run.links.cpu_limit(member) or (
                f"its link, over which its uploads come too late. {self.run.links.remedy(member)}"
            )
        self.run.warn_once(
            f"slow {member.learner}",
            f"learner {member.learner} contributed to {sum(took)} of {len(took)} rounds; "
            f"cause: {cause}",
        )


def _rate_key(learner: str, other: str) -> str:
    return f"rate {sorted((learner, other))}"


def learner_stats(member: Member, run: RunState) -> dict[str, Any]:
    """Fields of the tape's `learner_stats`; the server adds the bytes of the connection."""
    return {
        "learner": member.learner,
        "generation": member.generation,
        "incarnation": member.join.incarnation,
        "progress": run.progress,
        "step": member.step,
        "position": member.pace.position,
        "learning_rate": member.pace.rate,
        "odometer": member.account.odometer,
        "state": member.state,
        "seconds_stepping": member.seconds_stepping,
        "first_step_started_s": member.first_step_s,
        "last_report_s": member.reported_s,
        "step_seconds_p50": member.steps.quantile(0.5),
        "step_seconds_p99": member.steps.quantile(0.99),
        "boundary_ms_p50": _milliseconds(quantile(member.boundaries, 0.5)),
        "boundary_ms_p99": _milliseconds(quantile(member.boundaries, 0.99)),
        "rtt_ms_p50": member.rtt_ms,
        "rho": member.rho_s,
        "loss": _mean_loss(member),
        "logged": {name: value for name, value in member.logged if math.isfinite(value)},
        "steps_unreported_max": member.coalesced_most + 1 if member.state == LOST else 0,
        "version_gap": version_gap(member, run),
        "data_sets": run.dealer.status(member.data_slot),
    }


def _milliseconds(seconds: float | None) -> float | None:
    return None if seconds is None else 1000.0 * seconds


def version_gap(member: Member, run: RunState) -> int:
    """Merges, over all fragments, that the learner has not applied."""
    return sum(
        max(0, current[1] - max(0, held[1]))
        for current, held in zip(run.versions, member.versions, strict=False)
    )


def run_status(
    run: RunState, schedule: Schedule, advice: Advice, is_ending: bool, now: float
) -> dict[str, Any]:
    """A snapshot for the live table, `status.json` and operators: plain JSON values. The server
    adds what it alone knows, such as bytes and its checkpoint."""
    state = "ending" if is_ending else "running" if run.started else "waiting"
    learners = {name: _learner(member, run, now) for name, member in sorted(run.members.items())}
    _credit_recovered(learners.values(), run)
    return {
        "t_s": now,
        "run_id": run.run_id,
        "shard": run.config.shard,
        "other_shards": list(run.config.other_shards),
        "epoch": run.epoch,
        "run_clock": run.clock.value,
        "progress": run.progress,
        # a script's second training may be longer than the length that the run knows
        "max_steps": run.max_steps if run.progress <= (run.max_steps or 0) else None,
        "budget_tokens": run.config.budget_tokens,
        "step_s": run.step_s,
        "state": state,
        "next_round": run.book.next_round,
        "open_rounds": len(run.book.open),
        "rounds": [_round(round_, now) for round_ in run.book.all()],
        "max_in_flight": schedule.most_in_flight if run.versions else 1,
        "quorum": run.config.quorum,
        "grace_s": run.grace.spent.value,
        "merges": run.merges,
        "merges_per_min": advice.merges_per_minute(now),
        "effective_h": advice.effective_h,
        "sync_every": run.config.algorithm.sync_every,
        "versions": [n for _, n in run.versions],  # merges of each fragment
        "tokens_merged": run.tokens_merged,
        "refusals": run.notices.refusals,
        "fenced": run.notices.fenced,
        "averaged": sorted({split_name(name)[0] for name in run.layout.averaged})
        if run.layout
        else [],
        "warnings": list(run.notices.warned.values()),
        "problems": _problems(run, is_ending),
        "data_sets": run.dealer.status(),
        "absent": run.attendance.status(),
        "awaited": list(run.recovery.awaited),
        "rollbacks": run.history.rollbacks,
        "ruined": run.loss_watch.ruined,
        "notes": list(run.notices.notes),
        "learners": learners,
    }


def _credit_recovered(rows: Iterable[dict[str, Any]], run: RunState) -> None:
    """Show as merged the tokens that a crash took from the accounts, and a recovery brought back.

    The weights do not say whose they are, so each learner gets them in proportion to its losses.
    """
    if not (run.history.resumed and run.elements):
        return
    accounts = [*run.tokens.accounts.values(), *run.tokens.past.values()]
    merged = sum(element_weighted(account.merged, run.elements) for account in accounts)
    lost = sum(element_weighted(account.lost, run.elements) for account in accounts)
    recovered = min(lost, run.tokens_merged - merged)
    for row in rows if recovered >= 1 else ():
        own = recovered * row["tokens_lost"] / lost
        row["tokens_merged"] += own
        row["tokens_lost"] -= own


def _problems(run: RunState, is_ending: bool) -> list[str]:
    """Why the run is unwell now."""
    found = [text for key, text in run.notices.warned.items() if key in run.notices.problems]
    is_deserted = not run.live and bool(run.arrivals.slots.keys() - run.exits.finished)
    if is_deserted and not is_ending and (run.in_state(LOST) or not run.members):
        found.append("no learner is connected")
    if not is_ending and AWAITED not in run.notices.problems:  # that one names the same learners
        found += run.attendance.problems()
    return found


def _round(round_: Round, now: float) -> dict[str, Any]:
    """One open round, or one being merged (`merging`)."""
    deadline = round_.deadline
    return {
        "round": round_.number,
        "fragment": round_.fragment,
        "age_s": now - round_.opened_s,
        "roster": list(round_.roster),
        "contributed": sorted([*round_.contributions, *round_.finals]),
        "quorum": max(1, min(round_.quorum, len(round_.unanswered) + len(round_.contributions))),
        "grace_left_s": None if deadline is None else max(0.0, deadline - now),
        "reanchor": round_.reanchor,
        "merging": round_.closed_s is not None,
    }


def _learner(member: Member, run: RunState, now: float) -> dict[str, Any]:
    step_s, took = member.steps.value, member.took_part
    return {
        "state": member.state,
        "finished": member.learner in run.exits.finished,
        "generation": member.generation,
        "joins": run.arrivals.joins.get(member.learner, member.generation),
        "release": member.join.release,
        "step": member.step,
        "position": member.pace.position,
        "learning_rate": member.pace.rate,
        "steps_per_s": 1.0 / step_s if step_s and member.live else None,
        "tokens": member.account.odometer,
        "tokens_per_s": _rate(member),
        "loss": _mean_loss(member),
        "version_gap": version_gap(member, run),
        "rounds_share": sum(took) / len(took) if took else None,
        "silent_s": now - member.reported_s,
        "rtt_ms": member.rtt_ms,
        "rho_s": member.rho_s,
        **run.links.of(member).fields(),
        "peer": member.peer_address,
        "strategy": member.join.strategy,
        "data_slot": member.data_slot % run.config.num_data_slots,
        "stalled": member.stalled,
        "loss_high": run.loss_watch.is_high(member.learner),
        **run.health.status(member),
        **_tokens(run, member.learner),
        "last_error": member.last_error,
    }


def _tokens(run: RunState, learner: str) -> dict[str, float | None]:
    """Of all its process lives, weighted over fragments by their elements."""
    rows = run.ledger(learner)
    return {
        f"tokens_{kind}": (
            element_weighted([row[kind] for row in rows], run.elements) if run.elements else None
        )
        for kind in ("merged", "lost", "pending")
    }


def _mean_loss(member: Member) -> float | None:
    """Over its last steps; None where they are not finite (it diverged): JSON has no NaN."""
    mean = fmean(member.losses) if member.losses else math.nan
    return mean if math.isfinite(mean) else None


def _rate(member: Member) -> float | None:
    """Tokens per second while stepping."""
    if not member.seconds_stepping:
        return None
    return member.account.odometer / member.seconds_stepping
