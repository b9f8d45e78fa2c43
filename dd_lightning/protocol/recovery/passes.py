"""One pass of a recovery: it collects snapshots, commits their average, and returns that.

Each *source* freezes its whole model at one step, uploads it, and trains on. The guard judges all
parts in a trial. The commit then replaces every fragment, with no checkpoint and no download in
between. A pass that ends before its commit has changed nothing.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace

from dd_lightning.algorithm import contribution_weight
from dd_lightning.protocol import worth
from dd_lightning.protocol.actions import DownloadPlan, Merge, MergeResult
from dd_lightning.protocol.bandwidth.link_plan import WHOLE_BITS, cost
from dd_lightning.protocol.layout import first_transfer_s
from dd_lightning.protocol.members import FINISHING, TRAINING, Member, Standing, median_step
from dd_lightning.protocol.merges.intake import Intake
from dd_lightning.protocol.messages import (
    Contents,
    Contributed,
    Contribution,
    Freeze,
    SnapshotPart,
)
from dd_lightning.protocol.rounds import PATIENCE, Rounds
from dd_lightning.protocol.run_state import Round, RunState


@dataclass(slots=True)
class Source:
    """One process whose snapshot a pass takes.

    Attributes:
        member: its newest generation.
        missing: for each part that has not come, how often it is known to be lost.
        frozen: the standing of its snapshot, once that is complete.
        is_done: it has uploaded its snapshot or, after the commit, installed the result.
        owes_install: its snapshot is committed, and it has not installed the result.
        heard_s: when it was asked, or last moved a fragment.
    """

    member: Member
    order: int
    bits: int
    missing: dict[int, int]
    asked_s: float
    heard_s: float
    sent_s: float = -math.inf
    frozen: Standing | None = None
    is_done: bool = False
    is_given_up: bool = False
    owes_install: bool = False
    parts: dict[int, Contribution] = field(default_factory=dict)


class Pass:
    """Its P rounds count as being merged, so that no loss is booked and no other round opens."""

    def __init__(self, run: RunState, rounds: Rounds, intake: Intake, now: float) -> None:
        self.run = run
        self.sources: dict[str, Source] = {}
        self.merges_out = 0  # of its trial or its commit
        self.is_judged = False
        self._rounds = rounds
        self._intake = intake
        self._began_s = now  # of the uploads, and later of the downloads
        self._grace_ends_s = math.inf
        self._first_round = run.book.next_round
        self._own: list[Round] = []
        for number in range(self._first_round, self._first_round + len(run.versions)):
            fragment = run.book.fragment_of(number)
            round_ = Round(
                run.epoch, number, fragment, now, 1, reanchor=True, clock=run.clock.value
            )
            round_.first_of_pass = self._first_round
            run.book.merging[round_.key] = round_
            self._own.append(round_)
        run.book.next_round += len(run.versions)
        self._by_fragment = {round_.fragment: round_ for round_ in self._own}

    # ------------------------------------------------------------------ collecting

    def add(self, member: Member, order: int, now: float) -> None:
        """Make this learner a source. On a base that the syncer has, it sends only its own work."""
        run = self.run
        assert member.apart is not None
        sends_difference = run.links.adapts and worth.is_near(run, member, member.apart)
        bits = run.links.full.bits if sends_difference else 0
        missing = dict.fromkeys(self._by_fragment, 0)
        self.sources[member.learner] = Source(member, order, bits, missing, now, now)
        for round_ in self._own:
            round_.roster += (member.learner,)

    def source_of(self, member: Member) -> Source | None:
        """Return the source that this process is."""
        source = self.sources.get(member.learner)
        is_same = source and source.member.join.incarnation == member.join.incarnation
        return source if is_same else None

    def ask(self, now: float) -> None:
        """Send each order to freeze, and repeat it while parts are missing."""
        run = self.run
        for source in self._waiting:
            member = source.member
            if member.live and now >= self._repeats_s(source):
                source.sent_s = now
                freeze = Freeze(
                    generation=member.generation,
                    epoch=run.epoch,
                    order=source.order,
                    first_round=self._first_round,
                    merged_upto=tuple(member.account.merged_upto),
                    bits=source.bits,  # type: ignore[arg-type]
                    missing=dict(source.missing),
                )
                run.say(member.session, freeze)

    def _repeats_s(self, source: Source) -> float:
        step_s = median_step(self.run.training) or 0.0
        return source.sent_s + self._rounds.pull_timeout(source.member, step_s)

    def _expecting(self, member: Member, message: SnapshotPart | Contributed) -> Source | None:
        source = self.source_of(member)
        round_ = self._by_fragment.get(message.fragment)
        if source is None or source.is_given_up or round_ is None or round_.key != message.key:
            return None
        return source if message.fragment in source.missing and not self.is_judged else None

    def was_sent(self, member: Member, word: Contributed) -> bool:
        """Take word of a part that should have come before it. Returns whether it is of one."""
        if source := self._expecting(member, word):
            source.missing[word.fragment] = word.times
            source.sent_s = -math.inf
        return source is not None

    def take(self, member: Member, part: Contribution, now: float) -> None:
        """Keep a part of a snapshot."""
        run = self.run
        header = part.header
        assert isinstance(header, SnapshotPart)
        source = self._expecting(member, header)
        if source is None or self.merges_out:
            return
        is_of_one_step = all(held.work.step == header.step for held in source.parts.values())
        if not is_of_one_step or run.layout is None or header.fingerprint != run.layout.fingerprint:
            self.give_up(source)
            return
        run.links.uploaded(member, header, source.asked_s, now)
        del source.missing[header.fragment]
        source.heard_s = run.recovery.moved_s = now
        held = replace(part, learner=member.learner, incarnation=member.join.incarnation)
        source.parts[header.fragment] = replace(held, arrived_s=now)
        self._by_fragment[header.fragment].contributions[member.learner] = held
        if not source.missing:
            self._complete(source)

    def _complete(self, source: Source) -> None:
        """Measure a snapshot by its own headers, which are newer than the learner's join."""
        member = source.member
        stated = member.apart or worth.measure(self.run, member)
        headers = [source.parts[fragment].work for fragment in sorted(source.parts)]
        versions = tuple(header.base for header in headers)
        bases = [
            getattr(header, "contents", None) or stated.bases[header.fragment] for header in headers
        ]
        own = [header.tokens for header in headers]
        source.frozen = Standing(None, versions, bases, own, headers[0].odometer)
        source.is_done = True
        member.apart = Standing(member.account, versions, bases, own, headers[0].odometer)

    def give_up(self, source: Source) -> None:
        """Go on without this source, in all fragments."""
        source.is_given_up = True
        source.is_done = False
        source.parts.clear()
        if not self.is_committed:
            for round_ in self._own:
                round_.contributions.pop(source.member.learner, None)
                self._rounds.say_closed(source.member, round_.fragment, round_.key)

    # ------------------------------------------------------------------ waiting

    @property
    def done(self) -> list[Source]:
        """The sources whose snapshots are complete or, after the commit, that have installed it."""
        return [source for source in self.sources.values() if source.is_done]

    @property
    def _waiting(self) -> list[Source]:
        sources = self.sources.values()
        return [source for source in sources if not (source.is_done or source.is_given_up)]

    @property
    def is_committed(self) -> bool:
        """Whether the merges that replace the global weights have begun."""
        return self._own[0].closed_s is not None

    def is_over(self, now: float) -> bool:
        """Return whether the uploads, or after the commit the downloads, need no more waiting.

        A source that is much richer than those that are done is awaited while it makes progress.
        Once those suffice for a commit, the others get as long again, so no thin link holds it up.
        """
        run = self.run
        for source in self._waiting:
            if now >= self._gives_up_s(source):
                self.give_up(source)
                if source.member.apart and source.member.state == TRAINING:  # its link is broken
                    source.member.apart.rests_until_s = now + run.config.timeouts.recovery_s
                elif source.member.state == FINISHING and source.missing:
                    # It is asked again at once, so the next pass must allow its link more time.
                    uplink = run.links.of(source.member).up
                    least_s = (now - source.heard_s) / cost(WHOLE_BITS)
                    uplink.full_s = max(uplink.full_s or 0.0, least_s)
        if not self._waiting:
            return True
        best = max((self._model_of(source).worth for source in self.done), default=0)
        if not (self.done if self.is_committed else self._enriching()):
            return False
        is_contested = bool(run.training)  # else nobody would train the missing steps again
        if any(
            worth.is_richer(run, source.member, self._model_of(source), best, is_contested)
            for source in self._waiting
        ):
            return False
        if self._grace_ends_s == math.inf:
            least_s = max(run.links.cycle_s, run.config.timeouts.lease)
            self._grace_ends_s = now + max(least_s, now - self._began_s)
        return now >= self._grace_ends_s

    def _model_of(self, source: Source) -> Standing:
        found = source.frozen if self.is_committed else source.member.apart or source.frozen
        return found or Standing(None)

    def _gives_up_s(self, source: Source) -> float:
        run = self.run
        timeouts = run.config.timeouts
        member = source.member
        is_followed = run.members.get(member.learner) is not member
        if is_followed or member.learner in run.exits.revoked or member.account.ended:
            return -math.inf
        if not member.live:
            return member.reported_s + timeouts.reanchor
        if not member.apart or not member.apart.bases or member.must_reload:
            return -math.inf
        transfer_s = cost(WHOLE_BITS) * run.links.of(member).full_s
        usual_s = PATIENCE * ((member.steps.value or 0.0) + transfer_s)
        return source.heard_s + max(timeouts.round, first_transfer_s(max(run.elements)), usual_s)

    def deadlines(self) -> list[float]:
        """Return when `ask` or `is_over` has something to do."""
        times = [self._grace_ends_s, *map(self._gives_up_s, self._waiting)]
        return times if self.is_committed else [*times, *map(self._repeats_s, self._waiting)]

    # ------------------------------------------------------------------ the commit

    def choose(self) -> bool:
        """Keep the complete snapshots that go together. Returns whether they enrich the model."""
        kept = self._enriching()
        for learner, source in self.sources.items():
            if learner not in kept and not source.is_given_up:
                self.give_up(source)
        return bool(kept)

    def _enriching(self) -> set[str]:
        """Return whose complete snapshots go together, if these would enrich the global model."""
        run = self.run
        models = [(source.member, source.frozen) for source in self.done if source.frozen]
        chosen = worth.companions(run, models) if models else []
        is_better = bool(chosen) and worth.is_richer(run, *chosen[0], run.lineage.worth, False)
        return {member.learner for member, _ in chosen} if is_better else set()

    @property
    def replaces_merged_work(self) -> bool:
        """Whether no snapshot has the training that the global weights hold."""
        run = self.run
        return not any(
            worth.is_near(run, source.member, source.frozen)
            or run.lineage.is_continued_by(source.frozen.versions)
            for source in self.done
            if source.frozen
        )

    def judge(self) -> None:
        """Let the guard see every part before any is merged."""
        self._hand_out(replace(self._merge_of(round_), is_trial=True) for round_ in self._own)

    def judged(self, trial: Merge, result: MergeResult, now: float) -> None:
        """Take the guard's findings in one fragment."""
        self._rounds.merges_out -= 1
        self.merges_out -= 1
        self.is_judged = not self.merges_out
        for learner, reason in result.rejected:
            source = self.sources[learner]
            if not source.is_given_up:
                header = source.parts[trial.fragment].work
                self.give_up(source)
                evidence = dict(result.evidence).get(learner, "")
                self._intake.refuse(source.member, header, reason, now, evidence)

    def commit(self, now: float) -> None:
        """Replace all fragments. `Results` books each merge."""
        run = self.run
        models = [(source.member, source.frozen) for source in self.done if source.frozen]
        step = max(self._step_of(*model) for model in models)
        step = min(step, run.max_steps or step) if run.config.algorithm.shares_clock else step
        is_short = all(worth.is_short(run, *model) for model in models)
        merges = []
        for round_ in self._own:
            merge = self._merge_of(round_)
            fragment = round_.fragment
            own = sum(part.work.tokens for part in merge.contributions)
            inherited = max(
                run.lineage.contents(fragment).tokens
                if part.work.bits
                else frozen.bases[fragment][0]
                for part, (_, frozen) in zip(merge.contributions, self._sorted(models), strict=True)
            )
            round_.commits = Contents(inherited + own, step)
            round_.contributions = {part.learner: part for part in merge.contributions}
            round_.closed_s = now
            self._record(round_)
            plan = DownloadPlan()
            if merge.version[1] == run.versions[fragment][1] + 1:  # a change leads there
                plan = self._rounds.downloads.plan(round_.number, now, reaches_all=True)
            plan = replace(plan, floor=merge.version[1])
            merges.append(replace(merge, downloads=plan, keeps_momentum=is_short))
        self._hand_out(merges)

    def _step_of(self, member: Member, frozen: Standing) -> int:
        """Return the step of a snapshot. That is an estimate, which must not leave a run that
        has made its last step just short of its end."""
        step = worth.step_of(self.run, member, frozen)
        is_final = member.state == FINISHING and frozen.odometer == member.account.odometer
        is_near = 0 < member.pace.position - step <= worth.round_steps(self.run) / 2
        return member.pace.position if is_final and is_near else step

    @staticmethod
    def _sorted(models: Sequence[tuple[Member, Standing]]) -> list[tuple[Member, Standing]]:
        return sorted(models, key=lambda model: model[0].learner)

    def _merge_of(self, round_: Round) -> Merge:
        run = self.run
        algorithm = run.config.algorithm
        parts = []
        for source in sorted(self.done, key=lambda source: source.member.learner):
            # One weight serves all fragments. It is full although few steps are unmerged, if the
            # snapshot may have merged work that the global weights lack. One from before the last
            # commit lacks that commit instead.
            works = [part.work for part in source.parts.values()]
            is_behind = any(run.lineage.is_replaced(work.fragment, work.base) for work in works)
            least = 1 if source.bits or is_behind else 2 * algorithm.sync_every
            steps = max(least, *(work.steps for work in works))
            tokens = max(1, round(steps * run.sizes.batch_of(source.member)))
            weight = contribution_weight(tokens, steps, algorithm.sync_every, algorithm.weights)
            parts.append(replace(source.parts[round_.fragment], weight=weight))
        number = run.versions[round_.fragment][1] + 1
        if not all(part.work.bits for part in parts):  # H steps that no merge has had count as one
            reached = (
                part.work.base[1] + part.work.steps // algorithm.sync_every for part in parts
            )
            number = max(number, *reached) + 1
        return Merge(*round_.key, round_.fragment, (run.epoch, number), tuple(parts), reanchor=True)

    def _hand_out(self, merges: Iterable[Merge]) -> None:
        self.merges_out = len(self._own)
        self._rounds.hand_out(list(merges))

    def await_installs(self, now: float) -> None:
        """After the commit, begin to wait for the sources to install it."""
        self._began_s = now
        self._grace_ends_s = math.inf
        for round_ in self._own:
            round_.contributions.clear()
        for source in self.done:
            source.parts.clear()
            source.is_done = False
            source.owes_install = True
            source.heard_s = now

    def abandon(self) -> None:
        """End a pass that has not begun its commit."""
        for source in self.sources.values():
            if not source.is_given_up:
                self.give_up(source)
        for round_ in self._own:
            del self.run.book.merging[round_.key]
            self._record(round_)
            self.run.write_row(
                "round_cancelled", epoch=round_.epoch, round=round_.number, fragment=round_.fragment
            )
        self._rounds.lost_work.book()

    def _record(self, round_: Round) -> None:
        """Write a round's opening, whose roster is known only now."""
        self._rounds.record_open(round_, list(round_.roster))
