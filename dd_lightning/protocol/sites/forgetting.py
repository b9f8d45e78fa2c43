"""Forgets machines that are gone for good, so that an old run costs no more than a young one.

A machine is gone for good once another learner has been given its data slot. Operators can still
look up the latest such machines. Of the earlier ones only the sum of their tokens stays.
"""

from __future__ import annotations

from dd_lightning.protocol.accounts import FORGOTTEN, PastLives
from dd_lightning.protocol.merges.lost_work import LostWork
from dd_lightning.protocol.messages import Join
from dd_lightning.protocol.run_state import RunState

MOST_REPLACED = 32  # machines that are remembered after they were replaced


def forget_replaced(run: RunState, lost_work: LostWork) -> None:
    """Forget the replaced machines beyond `MOST_REPLACED`, the earliest first."""
    replaced = [name for name in run.arrivals.generations if name not in run.arrivals.slots]
    for learner in replaced[: max(0, len(replaced) - MOST_REPLACED)]:
        is_awaited = learner == run.first_weights.learner and not run.initialized
        if not (is_awaited or learner in run.config.planned or lost_work.is_unsettled(learner)):
            _forget(run, learner)


def was_forgotten(run: RunState, join: Join) -> bool:
    """Return whether this process has taken part before, and its account has been closed.

    A process may also be unknown because it joined after the checkpoint that the syncer began with.
    """
    is_unknown = join.generation > 0 and join.learner not in run.arrivals.generations
    may_be_unrecorded = run.history.restored_epoch <= join.epoch < run.epoch
    is_old_enough = join.generation <= run.arrivals.forgotten_generation
    return is_unknown and is_old_enough and not may_be_unrecorded


def _forget(run: RunState, learner: str) -> None:
    arrivals = run.arrivals
    accounts = [account for account in run.tokens.accounts.values() if account.learner == learner]
    for account in accounts:
        account.ended = account.ended or "dead"
        account.close(run.book_loss)
        run.fold(account)
    run.write_row("forgotten", learner=learner, fragments=run.ledger(learner))
    fragments = len(run.versions)
    total = run.tokens.past.setdefault(FORGOTTEN, PastLives([0] * fragments, [0] * fragments))
    if learner in run.tokens.past:
        total.absorb(run.tokens.past.pop(learner))
    generation = arrivals.generations.pop(learner)
    arrivals.forgotten_generation = max(arrivals.forgotten_generation, generation)
    run.members.pop(learner, None)
    run.exits.lost_at.pop(learner, None)
    for known in [*run.learner_tables, *run.fragments.contains]:
        known.pop(learner, None)
    run.exits.revoked.discard(learner)
    run.exits.finished.discard(learner)
    if run.first_weights.learner == learner:
        run.first_weights.learner = None
    run.exits.begins_anew.discard(learner)
    arrivals.sessions = {
        name: bound for name, bound in arrivals.sessions.items() if bound[0] != learner
    }
    for key in [key for key in run.notices.warned if key.partition(" ")[2] == learner]:
        run.end_problem(key)
