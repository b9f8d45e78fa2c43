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
    replaced = [name for name in run.generations if name not in run.slots]
    for learner in replaced[: max(0, len(replaced) - MOST_REPLACED)]:
        is_awaited = learner == run.initial_from and not run.initialized
        if not (is_awaited or learner in run.config.planned or lost_work.is_unsettled(learner)):
            _forget(run, learner)


def was_forgotten(run: RunState, join: Join) -> bool:
    """Return whether this process has taken part before, and its account has been closed.

    A process may also be unknown because it joined after the checkpoint that the syncer began with.
    """
    is_unknown = join.generation > 0 and join.learner not in run.generations
    may_be_unrecorded = run.restored_epoch <= join.epoch < run.epoch
    return is_unknown and join.generation <= run.forgotten_generation and not may_be_unrecorded


def _forget(run: RunState, learner: str) -> None:
    for account in [account for account in run.accounts.values() if account.learner == learner]:
        account.ended = account.ended or "dead"
        account.close(run.book_loss)
        run.fold(account)
    run.write_row("forgotten", learner=learner, fragments=run.ledger(learner))
    fragments = len(run.versions)
    total = run.past.setdefault(FORGOTTEN, PastLives([0] * fragments, [0] * fragments))
    if learner in run.past:
        total.absorb(run.past.pop(learner))
    run.forgotten_generation = max(run.forgotten_generation, run.generations.pop(learner))
    run.members.pop(learner, None)
    run.lost_at.pop(learner, None)
    for known in [*run.learner_tables, *run.contains]:
        known.pop(learner, None)
    run.revoked.discard(learner)
    run.finished_learners.discard(learner)
    if run.initial_from == learner:
        run.initial_from = None
    run.begins_anew.discard(learner)
    run.sessions = {name: bound for name, bound in run.sessions.items() if bound[0] != learner}
    for key in [key for key in run.warned if key.partition(" ")[2] == learner]:
        run.end_problem(key)
