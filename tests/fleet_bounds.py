"""Every container of the round machine, of links and of learners, by its path, and its bound.

`learners` counts ids, `fragments` is P. No bound knows how many joins, rounds or refusals there
have been. What is not listed may hold a few entries for each fragment of each learner.
"""

from __future__ import annotations

import dataclasses
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from enum import Enum
from typing import Any

from msgspec import Struct
from torch import Tensor

from dd_lightning.protocol import learner_link as progress
from dd_lightning.protocol.admission import MOST_IDS
from dd_lightning.protocol.config import SyncerConfig
from dd_lightning.protocol.layout import Layout

LEAVES = (str, bytes, int, float, bool, type(None), Tensor, SyncerConfig, Layout, Struct, Enum)
PARTS = ("dd_lightning.protocol",)
Bound = Callable[[int, int], int]  # of (learners, fragments)
BOUNDS: dict[str, Bound] = {
    # the run
    "core.run.members": lambda m, p: m,
    "core.run.arrivals.generations": lambda m, p: m,
    "core.run.learner_tables": lambda m, p: 32,  # all are registered at the start
    "core.run.learner_tables[]": lambda m, p: m,
    "core.run.plugins": lambda m, p: 32,
    "core.run.arrivals.slots": lambda m, p: m,
    "core.run.tokens.past": lambda m, p: m,
    "core.run.exits.lost_at": lambda m, p: m,
    "core.run.exits.finished": lambda m, p: m,
    "core.run.arrivals.sessions": lambda m, p: 4 * m,  # who was replaced stays until it hears it
    "core.run.tokens.accounts": lambda m, p: m + 3 * m * p,  # the last life's, and the rounds'
    "core.run.notices.warned": lambda m, p: 4 * m + 8,
    "core.run.versions": lambda m, p: p,
    "core.run.book.early": lambda m, p: 4 * p,
    "core.run.book.early[]": lambda m, p: m,
    "core.run.book.final_inbox[]": lambda m, p: m,
    "core.run.actions": lambda m, p: 0,  # carried out
    "core.run.book.open": lambda m, p: p,
    "core.run.book.merging": lambda m, p: p,
    "core.run.members[].rho": lambda m, p: 4 * p,
    "core.run.members[].took_part": lambda m, p: 4 * p,
    "core.run.members[].outbox.waiting": lambda m, p: p,
    "core.run.members[].outbox.under_way": lambda m, p: p,
    "core.run.members[].losses": lambda m, p: progress.LOSSES,
    # those who decide
    "core.rounds.quorum_times": lambda m, p: 4 * p,
    "core.rounds.missed_pulls": lambda m, p: 4 * m * p + 8,  # and while an answer may be under way
    "core.rounds.paused_merges": lambda m, p: p,
    "core.results.deliveries": lambda m, p: p,
    "core.rounds.lost_work.waiting_applies": lambda m, p: 4 * m * p,
    "core.admission.refused.minutes": lambda m, p: MOST_IDS + 1,
    "core._handlers": lambda m, p: 64,
    # a learner
    "link._uploads": lambda m, p: 3 * p,  # one of each kind
    "link._settings": lambda m, p: 64,
    "link._settings[]": lambda m, p: 64,
    "link._actions": lambda m, p: 0,
    "link.progress._unanswered": lambda m, p: progress.ROUND_TRIPS,
    "learner.fragments": lambda m, p: p,
}


def unlisted(learners: int, fragments: int) -> int:
    """Bound of a container that `BOUNDS` does not name."""
    return 4 * learners * fragments + 8


def containers(thing: Any, path: str, seen: set[int]) -> Iterator[tuple[str, int]]:
    """(shortest path, size) of every container reachable from `thing`; elements share a path."""
    queue = deque([(thing, path)])
    while queue:
        thing, path = queue.popleft()
        if isinstance(thing, LEAVES) or callable(thing) or id(thing) in seen:
            continue
        seen.add(id(thing))
        if isinstance(thing, Mapping):
            yield path, len(thing)
            queue += ((value, f"{path}[]") for value in thing.values())
        elif isinstance(thing, list | tuple | set | frozenset | deque):
            if not (isinstance(thing, deque) and thing.maxlen):  # else it carries its bound
                yield path, len(thing)
            queue += ((value, f"{path}[]") for value in thing)
        elif type(thing).__module__.startswith(PARTS):
            queue += ((getattr(thing, name), f"{path}.{name}") for name in _names(thing))


def _names(thing: Any) -> list[str]:
    if dataclasses.is_dataclass(thing):
        return [field.name for field in dataclasses.fields(thing)]
    return list(vars(thing))


def check_bounds(fleet: Any) -> None:
    """Between events, of the syncer that is up and of every living learner."""
    learners = len(fleet.specs)
    fragments = fleet.config.algorithm.fragments
    found = list(containers(fleet.core, "core", set())) if fleet.syncer_up else []
    for life in fleet.lives:
        if life.alive and not life.ended:
            found += containers(life.link, "link", set())
            if life.core is not None:
                found += containers(life.core, "learner", set())
    for path, size in found:
        most = BOUNDS.get(path, unlisted)(learners, fragments)
        assert size <= most, f"{path} holds {size}, bound {most} ({learners=}, {fragments=})"
