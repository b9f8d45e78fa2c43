"""What becomes of a learner that the guard has refused: it reloads, and at last is kept out.

Contributions carry the number of reloads that their process has done. So all that was sent before
the reload counts as one fault, and an order that was lost is repeated.
"""

from __future__ import annotations

from dataclasses import asdict, dataclass
from typing import Any, Protocol

from dd_lightning.protocol.config import SyncerConfig
from dd_lightning.protocol.members import PAUSED, TRAINING, Member
from dd_lightning.protocol.messages import ContributionHeader, Join, Version
from dd_lightning.protocol.run_parts import Fragments, RecoveryState
from dd_lightning.protocol.safeguards.guard import NORM, Finding

KEPT_OUT = "kept out"
ALL_KEPT_OUT = (
    "the model looks ruined: every learner diverged from it, and is kept out. Lower the learning "
    "rate, or go back with `dd-lightning rollback`"
)
MOST_FAULTS = 3  # without a recovery in between; the last of them keeps the process out
EPISODE = 20  # steps within which several faults count as one, as of a stretch of bad data
PROBATION = 8  # merges of each fragment, after which a learner has recovered


class WatchedRun(Protocol):
    """What `Health` and `LossWatch` use of the `RunState` that holds them."""

    config: SyncerConfig
    members: dict[str, Member]
    versions: list[Version]
    fragments: Fragments
    progress: int
    recovery: RecoveryState

    def by_learner(self, table: Any) -> Any: ...
    def write_row(self, event: str, **fields: Any) -> None: ...
    def note(self, text: str) -> None: ...
    def report_problem(self, key: str, text: str) -> None: ...
    def end_problem(self, key: str, text: str = "") -> None: ...


@dataclass(slots=True)
class _Record:
    """The faults of one learner. `incarnation`, `reloads` and `reason` describe the last one."""

    total: int = 0
    in_a_row: int = 0
    counted_step: int = 0  # the learner's, when `in_a_row` last grew
    first_step: int = 0  # the learner's step at the first of the faults in a row
    merged_since: int = 0
    incarnation: str = ""
    reloads: int = 0
    reason: str = ""
    kept_out: str = ""  # why, if that process is


class Health:
    """Keeps the learners' faults, over all starts of the syncer."""

    def __init__(self, run: WatchedRun) -> None:
        self.run = run
        self._records: dict[str, _Record] = run.by_learner({})

    def quarantine(self, member: Member, header: ContributionHeader) -> str | None:
        """Return the reason of the learner's fault if this contribution predates its reload."""
        record = self._of_process(member.join)
        return record.reason if record and header.reloads <= record.reloads else None

    def fault(self, member: Member, header: ContributionHeader, finding: Finding) -> None:
        """Count a fault and warn of the learner, unless this fault is already known."""
        if self.quarantine(member, header):
            return
        run = self.run
        learner = member.learner
        record = self._records.setdefault(learner, _Record())
        record.incarnation = member.join.incarnation
        record.reloads = header.reloads
        record.reason = finding.reason
        record.merged_since = 0
        record.kept_out = ""
        record.total += 1
        if not record.in_a_row:
            record.first_step = header.step
        is_new_episode = abs(header.step - record.counted_step) >= EPISODE
        # Until a rebuilt run has recovered, a reload may bring the faulty weights back.
        is_relapse = is_new_episode and not run.recovery.is_under_way
        counts = is_relapse or not record.in_a_row
        if counts:
            record.in_a_row += 1
            record.counted_step = header.step
        text = (
            f"learner {learner} is refused at its step {header.step}: {finding.evidence}. It "
            "reloads the global weights and resets its optimizer"
        )
        is_proven = record.in_a_row >= MOST_FAULTS and not self._others_may_follow(record)
        if is_proven and run.config.algorithm.max_norm_ratio is not None:
            record.kept_out = (
                f"{KEPT_OUT} after {record.in_a_row} faults in a row: {finding.evidence}. Check "
                "its learning rate, data and hardware, then start it again. If it is sound, raise "
                "algorithm.max_norm_ratio"
            )
            text = f"learner {learner} is {record.kept_out}"
        run.write_row("guard", learner=learner, step=header.step, kept_out=bool(record.kept_out))
        if counts or record.kept_out:
            run.end_problem(f"guard {learner}")
        run.report_problem(f"guard {learner}", text)

    def _others_may_follow(self, record: _Record) -> bool:
        """Return whether no sound learner has passed the step at which these large updates began.
        The script may raise its rate there, and the others will then do the same."""
        training = (
            member for member in self.run.members.values() if member.state in (TRAINING, PAUSED)
        )
        steps = [member.step for member in training if self.is_sound(member.learner)]
        return record.reason == NORM and bool(steps) and max(steps) < record.first_step + EPISODE

    def merged(self, learner: str) -> None:
        """Count a merged contribution towards the learner's recovery."""
        record = self._records.get(learner)
        if record is None or not record.in_a_row:
            return
        record.merged_since += 1
        if record.merged_since >= PROBATION * len(self.run.versions):
            record.in_a_row = 0
            self.run.end_problem(f"guard {learner}")
            self.run.note(f"learner {learner} has recovered")

    def kept_out(self, join: Join) -> str:
        """Return why this process is kept out, or "". A new one gets one more chance."""
        record = self._of_process(join)
        return record.kept_out if record else ""

    @property
    def are_all_kept_out(self) -> bool:
        """Whether learners have joined, and all of them are kept out."""
        members = self.run.members.values()
        return bool(members) and all(self.kept_out(member.join) for member in members)

    def is_sound(self, learner: str) -> bool:
        """Return whether the learner has had no fault, or has recovered."""
        return learner not in self._records or not self._records[learner].in_a_row

    def status(self, member: Member) -> dict[str, Any]:
        """Return the learner's fields of the run's status."""
        faults = self._records.get(member.learner, _Record()).total
        return {"faults": faults, "kept_out": bool(self.kept_out(member.join))}

    def state(self) -> dict[str, dict[str, Any]]:
        """Return plain values for a checkpoint."""
        return {learner: asdict(record) for learner, record in self._records.items()}

    def restore(self, state: dict[str, dict[str, Any]]) -> None:
        """Continue from `state()`."""
        self._records |= {learner: _Record(**row) for learner, row in state.items()}

    def _of_process(self, join: Join) -> _Record | None:
        record = self._records.get(join.learner)
        return record if record and record.incarnation == join.incarnation else None
