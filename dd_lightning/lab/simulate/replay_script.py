"""What a tape tells a replay to do: who joined, contributed and applied what, after which step.

A `Script` is read from a tape, and refuses what cannot be replayed. The replay computes every
value, counter and weight anew and compares it with the tape's `row`.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import takewhile
from typing import Any

from msgspec import convert

from dd_lightning.errors import SettingError
from dd_lightning.protocol.data.hands import Hand
from dd_lightning.protocol.messages import Clock, RoundKey, Version
from dd_lightning.records.tape import Event
from dd_lightning.stored.event_log import donates_rates
from dd_lightning.stored.settings import migrate_settings


class CannotReplay(SettingError):
    """The tape lacks something that a replay needs, or holds what this version does not replay."""


@dataclass(slots=True)
class TapedJoin:
    """A join of a learner, its first or a later one after it had lost the syncer."""

    epoch: int
    sent_after: int  # inner steps done when it was sent
    row: Event
    # by fragment, the last round of this epoch that had merged this life's work
    merged: dict[int, RoundKey] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class TapedApply:
    """A version of a fragment, taken over at the boundary after `step`."""

    generation: int
    step: int
    fragment: int
    version: Version
    keeps: bool = False  # its own work, although the merge has not planned that


@dataclass(slots=True)
class TapedModel:
    """All fragments, taken over at one boundary: as an install, or as the guard's reload."""

    step: int
    applies: list[TapedApply] = field(default_factory=list)
    is_reload: bool = False

    def precedes(self, taped: TapedContribution) -> bool:
        """Whether the contribution was made after this model was taken over."""
        base = tuple(taped.row["base_version"])
        is_on_it = any(a.fragment == taped.fragment and a.version <= base for a in self.applies)
        return taped.step > self.step or (
            taped.step == self.step and is_on_it and not self.is_reload
        )


@dataclass(frozen=True, slots=True)
class TapedContribution:
    """A contribution to the round `key`, made at the boundary after `step`."""

    learner: str
    incarnation: str
    generation: int
    step: int
    key: RoundKey
    fragment: int
    final: bool  # handed in when the learner had finished
    row: Event
    first_of_pass: int = 0  # above 0, it is a part of a snapshot


@dataclass(slots=True)
class LifeScript:
    """One process life of a learner."""

    learner: str
    incarnation: str
    joins: list[TapedJoin] = field(default_factory=list)
    applies: list[TapedApply] = field(default_factory=list)  # by step, and of one step by version
    contributions: list[TapedContribution] = field(default_factory=list)  # that a merge takes
    late: list[TapedContribution] = field(default_factory=list)  # whose round had closed
    saves: set[int] = field(default_factory=set)  # steps whose state a later life goes on from
    donates: set[int] = field(default_factory=set)  # steps whose inner state another learner got
    donates_rates: bool = True  # learning rates that follow a metric
    donor: str | None = None  # incarnation whose inner state it began with
    last_step: int | None = None  # None: it did not finish
    told_to_finish_at: int | None = None  # step; None where it did all its steps
    clocks: dict[Clock, int] = field(default_factory=dict)  # from which step on it followed each
    hands: dict[str, Hand] = field(default_factory=dict)  # all that it was dealt, by the deck
    models: list[TapedModel] = field(default_factory=list)  # in their order
    poisons: list[Event] = field(default_factory=list)  # faults of a chaos plan
    rounded: set[tuple[int, Version]] = field(default_factory=set)  # fragments that came in 8 bits

    @property
    def waits_for_state(self) -> bool:
        """Whether it waited for a peer's inner state: it had none, and the run had begun."""
        row = self.joins[0].row
        return row["state_from"] in ("peer", "cold") and row["start_step"] > 0


@dataclass(frozen=True, slots=True)
class MergeStep:
    """One merge."""

    key: RoundKey
    fragment: int
    version: Version
    reanchor: bool  # of a recovery: an average, no outer step
    contributions: tuple[TapedContribution, ...]  # in the order of summation
    missing: tuple[str, ...]  # contributors without a contribution on the tape
    row: Event


@dataclass(frozen=True, slots=True)
class Restart:
    """The syncer starts again from the checkpoint that had these numbers of merges."""

    epoch: int
    merges: tuple[int, ...]
    most_lag: float = math.inf  # merges behind which a learner's weights were overwritten


class Script:
    """A whole tape. A method `_on_x` takes the rows of event x.

    Raises:
        CannotReplay: something is missing, or this version does not replay it.
    """

    def __init__(self, events: Iterable[Event]) -> None:
        self.config: dict[str, Any] = {}
        self.layout: Mapping[str, Any] = {}
        self.lives: dict[str, LifeScript] = {}  # by incarnation, in the order of first joins
        self.course: list[MergeStep | Restart] = []
        # contributions that came when their round was closed
        self.late: dict[RoundKey, list[TapedContribution]] = defaultdict(list)
        self.parameters_sha256: str | None = None
        # while it is read
        self._epoch = 0
        self._by_generation: dict[tuple[str, int, int], LifeScript] = {}
        self._current: dict[str, LifeScript] = {}  # the life that a learner is in
        self._donors: dict[str, LifeScript] = {}  # of a learner whose join comes next
        self._saved: dict[str, set[int]] = defaultdict(set)  # steps, by incarnation
        self._applied: set[tuple[str, int, Version]] = set()
        self._accepted: dict[RoundKey, list[TapedContribution]] = defaultdict(list)
        # by incarnation, as `TapedJoin.merged`
        self._merged: dict[str, dict[int, RoundKey]] = defaultdict(dict)
        try:
            self._read(list(events))
        except KeyError as error:  # of a row, or of a learner or life that no row introduced
            raise CannotReplay(
                f"the event log has a row that lacks {error}, or names what no earlier row "
                "introduced: it is not as this version writes it"
            ) from error

    def lives_before(self, life: LifeScript) -> list[LifeScript]:
        """Earlier lives of the same learner."""
        own = [one for one in self.lives.values() if one.learner == life.learner]
        return list(takewhile(lambda one: one.incarnation != life.incarnation, own))

    def _read(self, events: Sequence[Event]) -> None:
        # joins first: one that waited for a peer's state stands behind what came after it
        for event in events:
            if event["event"] == "run":
                self._read_config(event["config"])
            elif event["event"] == "syncer_start":
                self._epoch = event["epoch"]
            elif event["event"] == "join":
                self._add_join(event)
        self._epoch = 0
        for event in events:
            if handler := getattr(self, f"_on_{event['event']}", None):
                handler(event)
        if not self.config:
            raise CannotReplay("the event log has no `run` row with the run's configuration")
        if not self.layout:
            raise CannotReplay("the event log has no layout: no learner had joined")
        for life in self.lives.values():
            life.donates_rates = donates_rates(events[0])
            life.applies.sort(key=lambda apply: (apply.step, apply.version))
            self._find_unheard_installs(life)
            self._mark_save(life)

    # The run and the syncer.

    def _read_config(self, config: Mapping[str, Any]) -> None:
        self.config = migrate_settings(config)
        if "task" not in config:
            raise CannotReplay(
                "the event log is of a syncer that was started alone: it does not know the "
                "learners' model and data. Replay runs of `dd-lightning launch`."
            )
        if config.get("algorithm", {}).get("preset") == "data_parallel":
            raise CannotReplay(
                "the run is of algorithm=data_parallel, the simulated baseline, which has no "
                "contributions to replay: run it again, the same seed gives the same event log"
            )

    def _on_layout(self, event: Event) -> None:
        self.layout = event

    def _on_syncer_start(self, event: Event) -> None:
        if event["restored_from"]:
            raise CannotReplay(
                f"the run was resumed from distributed checkpoint {event['restored_from']}; only "
                "restarts from ordinary checkpoints are replayed in this version"
            )
        merges = tuple(number for _, number in event["versions"])
        if self._epoch and (merges or self.course):
            self.course.append(Restart(event["epoch"], merges, event.get("most_lag", math.inf)))
        self._merged.clear()
        self._epoch = event["epoch"]

    def _on_run_end(self, event: Event) -> None:
        self.parameters_sha256 = event["parameters_sha256"] or self.parameters_sha256

    def _on_fault(self, event: Event) -> None:
        if event["action"] != "poison" or event["fired"] is None:
            return
        if "step" not in event:
            raise CannotReplay(
                f"the chaos plan overwrote parameters of learner {event['target']} (poison), and "
                "the event log does not say at which step"
            )
        own = [one for one in self.lives.values() if one.learner == event["target"]]
        [one for one in own if one.joins[0].row["t_s"] <= event["fired"]][-1].poisons.append(event)

    def _on_setting(self, event: Event) -> None:
        if "task." in event["key"]:
            raise CannotReplay(f"a resume has changed {event['key']}: that is not replayed")

    def _on_rollback(self, event: Event) -> None:
        raise CannotReplay(
            f"the run was rolled back to step {event['to_step']}: that is not replayed"
        )

    # Lives of learners.

    def _add_join(self, event: Event) -> None:
        name, learner = event["incarnation"], str(event["learner"])
        if event["ranks"] > 1:
            raise CannotReplay(
                f"learner {learner} is a group of {event['ranks']} ranks; only learners of one "
                "process are replayed in this version"
            )
        if event["former"]:
            raise CannotReplay(
                f"learner {learner} was restored from its part of a distributed checkpoint; only "
                "restarts from ordinary checkpoints are replayed in this version"
            )
        life = self.lives.setdefault(name, LifeScript(learner, name))
        life.joins.append(TapedJoin(self._epoch, event["step"], event))
        self._by_generation[learner, self._epoch, event["generation"]] = life

    def _on_join(self, event: Event) -> None:
        life = self._current[str(event["learner"])] = self.lives[event["incarnation"]]
        join = next(join for join in life.joins if join.row is event)
        join.merged = dict(self._merged[life.incarnation])
        donor = self._donors.pop(life.learner, None)
        if event is not life.joins[0].row or event["state_from"] != "peer":
            return
        if donor is None:
            raise CannotReplay(
                f"learner {life.learner} took its inner optimizer state from a peer, but the "
                "event log does not say from which"
            )
        life.donor = donor.incarnation
        donor.donates.add(event["state_step"])

    def _on_donation(self, event: Event) -> None:
        if event["outcome"] == "loaded":
            self._donors[str(event["learner"])] = self._current[str(event["donor"])]

    def _life(self, event: Event) -> LifeScript:
        if event.get("incarnation") in self.lives:
            return self.lives[event["incarnation"]]
        for epoch in range(self._epoch, 0, -1):
            key = (str(event["learner"]), epoch, event["generation"])
            if key in self._by_generation:
                return self._by_generation[key]
        raise CannotReplay(
            f"learner {event['learner']}, generation {event['generation']}: no join is logged"
        )

    def _on_apply(self, event: Event) -> None:
        life, fragment, version = self._life(event), event["fragment"], tuple(event["version"])
        key = (life.incarnation, fragment, version)
        if key not in self._applied:  # a join after a restart of the syncer may repeat it
            self._applied.add(key)
            keeps = event.get("keeps", False)
            apply = TapedApply(event["generation"], event["step"], fragment, version, keeps)
            life.applies.append(apply)

    def _on_rounded(self, event: Event) -> None:
        # A join that still waited for a peer's state when its syncer died is not on the tape.
        key = (str(event["learner"]), self._epoch, event["generation"])
        if life := self._by_generation.get(key):
            life.rounded.add((event["fragment"], tuple(event["version"])))

    def _on_clock(self, event: Event) -> None:
        self._life(event).clocks[Clock(**event["clock"])] = event["step"]

    def _on_hand(self, event: Event) -> None:
        later = convert(event["hand"], Hand)
        hand = self._life(event).hands.setdefault(event["deck"], later)
        if hand is not later:
            hand.places(hand.first, later.first)
            hand.follow(later, later.first)

    def _on_reload(self, event: Event) -> None:
        life, fragment, version = self._life(event), event["fragment"], tuple(event["version"])
        self._applied.add((life.incarnation, fragment, version))
        apply = TapedApply(event["generation"], event["step"], fragment, version)
        if not life.models or life.models[-1].step != apply.step:
            life.models.append(TapedModel(apply.step))
        model = life.models[-1]
        model.is_reload = True
        if all(known.fragment != fragment for known in model.applies):
            model.applies.append(apply)

    def _on_install(self, event: Event) -> None:
        life, step = self._life(event), event["step"]
        versions = list(enumerate(map(tuple, event["versions"])))
        self._applied.update((life.incarnation, *place) for place in versions)
        applies = [TapedApply(event["generation"], step, *place) for place in versions]
        life.models.append(TapedModel(step, applies))

    def _find_unheard_installs(self, life: LifeScript) -> None:
        """Of an install that its syncer has not heard of, a later join has told only the applies.
        No learner that trains applies a commit in another way."""
        commits = {
            (step.fragment, step.version)
            for step in self.course
            if isinstance(step, MergeStep) and "first_of_pass" in step.row
        }
        steps = {apply.step for apply in life.applies if (apply.fragment, apply.version) in commits}
        for step in steps - {life.joins[0].sent_after}:
            life.models.append(TapedModel(step, [a for a in life.applies if a.step == step]))
            life.applies = [apply for apply in life.applies if apply.step != step]
        life.models.sort(key=lambda model: model.step)

    def _on_state(self, event: Event) -> None:
        if event["state"] == "finishing":
            step, all_steps = event["step"], self.config["trainer"]["max_steps"]
            life = self._life(event)
            life.last_step, life.told_to_finish_at = step, step
            if step == all_steps and not life.clocks:
                life.told_to_finish_at = None

    def _on_learner_checkpoint(self, event: Event) -> None:
        self._saved[self._life(event).incarnation].add(event["step"])

    def _mark_save(self, life: LifeScript) -> None:
        """Mark where the state was saved that this life went on from: by an earlier one, which may
        have been killed before it could say so."""
        row = life.joins[0].row
        if row["state_from"] == "checkpoint":
            earlier, step = self.lives_before(life), row["state_step"]
            said = [one for one in earlier if step in self._saved[one.incarnation]]
            for one in (said or earlier)[-1:]:
                one.saves.add(step)

    # Rounds.

    def _on_contribution(self, event: Event) -> None:
        if event["verdict"] not in ("accepted", "late"):
            return
        key, life = (event["epoch"], event["round"]), self._life(event)
        found = TapedContribution(
            life.learner,
            life.incarnation,
            event["generation"],
            event["step"],
            key,
            event["fragment"],
            event["final"],
            event,
        )
        if event["verdict"] == "accepted":
            self._accepted[key].append(found)
        else:
            self.late[key].append(found)
            life.late.append(found)

    def _on_merge(self, event: Event) -> None:
        key, fragment = (event["epoch"], event["round"]), event["fragment"]
        # A learner may be there twice: with the last work of a life that ended, and with its next.
        first = event.get("first_of_pass", 0)
        taken = [replace(one, first_of_pass=first) for one in self._accepted.pop(key, [])]
        missing = Counter(map(str, event["contributors"])) - Counter(one.learner for one in taken)
        for one in taken:
            self.lives[one.incarnation].contributions.append(one)
            self._merged[one.incarnation][fragment] = key
        self.course.append(
            MergeStep(
                key,
                fragment,
                tuple(event["version"]),
                event["reanchor"],
                tuple(sorted(taken, key=lambda one: (one.learner, one.generation))),
                tuple(missing.elements()),
                event,
            )
        )
