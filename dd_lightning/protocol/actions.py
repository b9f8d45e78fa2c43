"""What the syncer's core asks its driver to do. The driver (the server, a simulation, a test)
carries these out in order."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

from dd_lightning.protocol.messages import (
    Contents,
    Contribution,
    Extra,
    Message,
    RoundKey,
    StateChunk,
    Version,
)

MAIN = ""  # the name of the copy of the global weights that learners with good links hold
ROUNDED = "rounded"  # the name of the main copy rounded to 8 bits, which joiners get
CopyId = tuple[int, str]
"""A copy of one fragment (`downloads.py`): the number of its version, and its name."""


@dataclass(frozen=True, slots=True)
class CoarseCopy:
    """A new version for these `learners`, who hold `sources`: a change of so many `bits` from their
    one source, or with 0 bits a keyframe. A keyframe named `MAIN` becomes the main copy."""

    name: str
    bits: int
    sources: tuple[CopyId, ...]
    learners: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class DownloadPlan:
    """How a merge's result reaches the learners that need help (`links.py`)."""

    copies: tuple[CoarseCopy, ...] = ()  # to make
    kept: tuple[CopyId, ...] = ()  # older copies whose values stay in memory
    traced: tuple[CopyId, ...] = ()  # older copies whose distance to the main one stays known
    skipped: tuple[str, ...] = ()  # learners that do not get this version
    keeping: tuple[str, ...] = ()  # learners that keep their unmerged work when they apply it
    floor: int = 0  # as in `Fragment`


@dataclass(frozen=True, slots=True)
class Send:
    """Send `message` to `session`; losing it costs time only."""

    session: str
    message: Message


@dataclass(frozen=True, slots=True)
class SendFragment:
    """Send the published fragment `fragment` (always its newest version) to `session`.

    The driver makes the `Fragment` message from these fields and the published values.
    `since`: the newest version of it that is known to have arrived there, whatever was applied.
    """

    session: str
    generation: int
    fragment: int
    version: Version
    round: RoundKey
    merged_upto: RoundKey | None
    since: Version | None = None
    copy: str = MAIN  # or `ROUNDED`, or the name of a `CoarseCopy`
    keep: bool = False  # as in `Fragment`
    is_held: bool = False  # the learner has these values, so the header alone is sent
    contents: Contents | None = None
    order: int = 0  # above 0, the message is `Staged`


@dataclass(frozen=True, slots=True)
class Forget:
    """No learner builds on versions of the fragment before `version` any more."""

    fragment: int
    version: Version


@dataclass(frozen=True, slots=True)
class RelayState:
    """Send a piece of a donor's state on to `session`, before any fragment that waits for it."""

    session: str
    message: StateChunk
    payload: Any  # its bytes, as they came


@dataclass(frozen=True, slots=True)
class Merge:
    """Merge `contributions` (ordered by learner) into `fragment`, then call `core.merged(...)`.

    `version`: the one that it becomes. `reanchor`: it is a part of a commit
    (`recovery/passes.py`). Θ becomes the weighted average of the learners' weights, the outer
    optimizer's state begins anew, and no outer step is made. The guard judges a commit beforehand,
    in a merge that `is_trial` and changes nothing.
    """

    epoch: int
    round: int
    fragment: int
    version: Version
    contributions: tuple[Contribution, ...]
    reanchor: bool
    can_defer: bool = False  # the guard may wait for a round that another learner is in too
    rule: str = ""  # what `algorithm.merge=auto` stands for in this merge
    downloads: DownloadPlan = field(default_factory=DownloadPlan)
    stretch: float = 1.0  # the time between two rounds, over the planned one
    is_trial: bool = False
    keeps_momentum: bool = False  # a commit does if its work is no longer than a round's may be


@dataclass(frozen=True, slots=True)
class SetInitial:
    """Version 0 of `fragment` has come: publish it, then call `core.initialized(fragment)`."""

    fragment: int
    values: Any
    extra: tuple[Extra, ...] = ()


@dataclass(frozen=True, slots=True)
class Record:
    """Write `event` to the tape."""

    event: str
    fields: dict[str, Any]


@dataclass(frozen=True, slots=True)
class WriteCheckpoint:
    """Write Θ, the outer optimizer and `state`; then call `core.checkpointed(state)`.

    Comes only while no merge is under way; merges that come later must be done after it. With a
    `cut` in its state it is the syncer's part of that cut: call `Cuts.saved` instead.
    `free_room`: the disk was full, so remove all older checkpoints but the newest first."""

    state: dict[str, Any]
    free_room: bool = False


@dataclass(frozen=True, slots=True)
class ResultHead:
    """Whose model a run's result is, and how far that learner and the run were then."""

    run_id: str
    learner: str
    tokens: int
    epoch: int
    merges: int


@dataclass(frozen=True, slots=True)
class StoreResult:
    """Add bytes to the run's result. With a `head`, a new result begins."""

    data: bytes
    head: ResultHead | None = None
    is_last: bool = False


@dataclass(frozen=True, slots=True)
class CopyToMirror:
    """Copy the newest checkpoint, cuts and the tape to the mirror; then call `core.mirrored`."""


@dataclass(frozen=True, slots=True)
class CutDone:
    """A consistent cut is complete: all its files are on disk. `manifest`: plain JSON values."""

    cut: str
    manifest: dict[str, Any]


@dataclass(frozen=True, slots=True)
class CutFailed:
    """A consistent cut came to nothing, and why; the run goes on as if it had not been asked."""

    cut: str
    reason: str


@dataclass(frozen=True, slots=True)
class Warn:
    """Tell the operator (log and tape)."""

    text: str


MOVED = "moved"  # the status of a start of the syncer after which the run goes on


@dataclass(frozen=True, slots=True)
class Done:
    """This start of the syncer is over, and its last checkpoint written. The run is too, and every
    learner released, unless the status is `moved`."""

    status: str  # finished | failed | interrupted | moved
    reason: str


Action = (
    Send
    | SendFragment
    | Forget
    | RelayState
    | Merge
    | SetInitial
    | Record
    | WriteCheckpoint
    | StoreResult
    | CopyToMirror
    | CutDone
    | CutFailed
    | Warn
    | Done
)


@dataclass(frozen=True, slots=True)
class MergeResult:
    """What the merge found. `rejected`: learner to reason, refused at the close (the guard)."""

    digest: str  # sha256 over Θ_p after the merge, first 16 hex digits
    agreement: float | None  # ‖Σ w·φ(v)‖/Σ w; None with one contribution or a re-anchor
    seconds: float
    outer_norm: float = 0.0  # ‖Δ‖
    rejected: tuple[tuple[str, str], ...] = ()
    staleness: tuple[tuple[str, int], ...] = ()  # learner to merges between its base and this one
    norms: tuple[tuple[str, float], ...] = ()  # learner to ‖v‖
    cosine: float | None = None  # mean over pairs of contributions; None without a pair
    outer_step: tuple[float, float] | None = None  # of `measure_step`: cosine, length
    evidence: tuple[tuple[str, str], ...] = ()  # learner to what the guard found, in words
    logged: tuple[tuple[str, float], ...] = ()  # what the merge rule has logged, by name
