"""What holds of a fleet after every event, whatever was lost, killed or cut."""

from __future__ import annotations

from collections import Counter
from typing import Any

from dd_lightning.protocol.donations import WINDOW
from dd_lightning.protocol.members import FINISHING
from dd_lightning.protocol.room import room_bytes
from dd_lightning.protocol.rounds import PATIENCE


def check_core(fleet: Any) -> None:
    """The ledger's identity, versions that only grow, rounds that close, state that is bounded."""
    run = fleet.core.run
    for name, account in run.tokens.accounts.items():
        booked = sum(account.merged), sum(account.lost), len(fleet.merge_log)
        seen = (account.odometer, account.closed, *booked)
        if fleet.checked.get(name) != seen:  # nothing changes most of the time
            fleet.checked[name] = seen
            check_account(fleet, account)
    for p, version in enumerate(run.versions):
        if p < len(fleet.newest):
            assert version >= fleet.newest[p], f"fragment {p} fell from {fleet.newest[p]}"
    fleet.newest = list(run.versions) or fleet.newest
    held_back = run.is_held_back
    for round_ in run.book.open.values():
        age = fleet.now - round_.opened_s
        patience_s = [  # from the moment at which each is asked, after the others' head start
            min(asked.first_s - round_.opened_s, run.links.cycle_s)
            + fleet.core.rounds.patience_s(run.members[learner])
            for learner, asked in round_.unanswered.items()
        ]
        if held_back(round_):  # at the run's end, also by those who still hand in their last work
            patience_s += [
                member.handed_in_s + PATIENCE * (member.rho_s or 0.0) - round_.opened_s
                for member in run.in_state(FINISHING)
                if member.account.pending(round_.fragment)
            ]
        # an answer to another round shortens a member's wait, which only the next tick sees
        before = fleet.checked.get(("patience", round_.key), run.config.timeouts.round)
        most = fleet.checked["patience", round_.key] = max([before, *patience_s])
        if held_back(round_):
            fleet.checked["held", round_.key] = True
        # one that was just let go closes in the tick of this instant
        let_go = ("held", round_.key) in fleet.checked and fleet.core.rounds.is_overdue(fleet.now)
        most += run.config.timeouts.cut if held_back(round_) or let_go else 0
        assert age <= most + 1e-6, f"round {round_.key} is open for {age} s"
    check_bounded(fleet)
    if run.elements:
        most = room_bytes(max(run.elements), run.config.algorithm.max_in_flight)
        assert max(held_bytes(run).values(), default=0) <= most, held_bytes(run)


def held_bytes(run: Any) -> Counter[str]:
    """Of the contributions that are in the syncer's memory, by learner. Snapshots are on disk."""
    held = [one for round_ in run.book.all() if not round_.reanchor for one in round_.ordered()]
    for waiting in (*run.book.final_inbox.values(), *run.book.early.values()):
        held += waiting.values()
    found: Counter[str] = Counter()
    for one in held:
        found[one.learner] += one.header.payload.num_bytes
    return found


def check_account(fleet: Any, account: Any) -> None:
    """processed = merged + lost + pending, and merged is what the oracle saw merged."""
    for p in range(account.fragments):
        figures = account.figures(p)
        parts = figures["merged"], figures["lost"], figures["pending"]
        assert figures["processed"] == sum(parts) and min(parts) >= 0, figures
        intervals = fleet.intervals.get((account.incarnation, p), [])
        merged = sum(end - start for start, end, _ in intervals)
        assert merged == figures["merged"], (account.incarnation, p, merged, figures)


def check_bounded(fleet: Any) -> None:
    """Nothing that is kept grows with the length of a run."""
    run, rounds = fleet.core.run, fleet.core.rounds
    learners, fragments = len(fleet.specs), max(1, len(run.versions))
    assert not run.actions or not fleet.syncer_up
    assert len(run.book.open) + len(run.book.merging) <= fragments
    assert len(run.book.early) <= 4 * fragments
    assert all(len(held) <= learners for held in run.book.early.values())
    assert all(len(held) <= learners for held in run.book.final_inbox.values())
    assert len(rounds.quorum_times) <= 4 * fragments
    assert len(fleet.core.results.deliveries) <= fragments
    assert len(rounds.lost_work.waiting_applies) <= 4 * learners * fragments
    assert len(run.tokens.accounts) <= len(fleet.lives)
    assert len(run.arrivals.sessions) <= 4 * learners
    assert len(rounds.paused_merges) <= fragments
    for member in run.members.values():
        assert len(member.rho) <= 4 * fragments and len(member.took_part) <= 4 * fragments
        assert len(member.outbox.waiting) <= fragments >= len(member.outbox.under_way)
    receivers = fleet.donations.receivers
    assert len(receivers) <= learners and all(
        0 <= w.transfer.relayed - w.transfer.acknowledged <= WINDOW
        for w in receivers.values()
        if w.transfer is not None
    )
    for life in fleet.current.values():
        assert len(life.link._uploads) <= 3 * fragments  # one of each kind


def check_learner(fleet: Any, life: Any) -> None:
    """T - c is never below what the syncer has settled, unless a contribution was merged that the
    learner has not heard of; then it is what is left once it hears."""
    account = fleet.core.run.tokens.accounts.get(life.incarnation)
    if account is None or account.ended or life.core is None or not life.alive:
        return
    core = life.core
    if core.epoch < fleet.core.run.history.rollback_epoch:
        return  # it has not heard of the rollback, and all that it sends is refused
    member = fleet.core.run.members.get(life.name)
    if core.whole.snapshot or (member and member.apart):
        return  # it counts off the work of its snapshot only when it installs the commit
    seen = (core.odometer, len(life.applied), tuple(account.ends), tuple(account.marks))
    if fleet.checked.get(id(life)) == seen:
        return
    fleet.checked[id(life)] = seen
    for p, state in enumerate(core.fragments):
        tokens = state.tokens
        last = state.last_sent
        assert (state.steps == 0) == (tokens == 0), (life.name, p, state.steps, tokens)
        if last is not None and last.header.key == account.merged_upto[p]:
            tokens = min(tokens, core.odometer - last.header.odometer)
        assert core.odometer - tokens >= account.settled(p) or state.reload, (
            f"learner {life.name} would contribute tokens of fragment {p} that are settled: "
            f"{core.odometer} - {tokens} < {account.settled(p)}"
        )


def check_progress(fleet: Any) -> None:
    """A live quorum merges: where enough learners train and nothing has been disturbed for long
    enough to open a round and to give up on the silent, there has been a merge."""
    run = fleet.core.run
    algorithm, timeouts = fleet.config.algorithm, fleet.config.timeouts
    needed = fleet.config.quorum if algorithm.on_lost_quorum == "wait" else 1
    able = fleet.syncer_up and run.initialized and len(run.training) >= needed
    if not able or fleet.done is not None or fleet.core.ending.decided is not None:
        fleet.quorum_since_s = None
        return
    if fleet.quorum_since_s is None:
        fleet.quorum_since_s = fleet.now
    merged_s = fleet.merge_log[-1][0] if fleet.merge_log else 0.0
    idle_s = fleet.now - max(merged_s, fleet.quorum_since_s, fleet.disturbed_s)
    slowest_s = max(spec.step_s * (1 + spec.jitter) for spec in fleet.specs.values())
    starts_s = max(timeouts.start, timeouts.reanchor)  # for those who are awaited
    most_s = starts_s + timeouts.round + (algorithm.sync_every + 8 + 4) * slowest_s
    assert idle_s <= most_s, f"{len(run.training)} learners train, no merge for {idle_s} s"
