"""The first syncer's orders to a further one, and that one's reports. None carries a tensor.

They travel in order over one connection. If it breaks, the start of the run's syncers is over, so
no message is ever repeated.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from typing import Annotated, Any, get_type_hints

import msgspec

from dd_lightning.protocol.actions import Merge, MergeResult, SendFragment
from dd_lightning.protocol.layout import Layout
from dd_lightning.protocol.messages import (
    OF_A_FRAGMENT,
    BetweenSyncers,
    Contents,
    Contribution,
    ContributionHeader,
    Count,
    SnapshotPart,
    Version,
)
from dd_lightning.stored.checkpoint import PART_NAME

PartName = Annotated[str, msgspec.Meta(pattern=rf"\A{PART_NAME}\Z")]
GuardHistory = dict[int, dict[str, Any]]  # by fragment, as in `Guard.state_dict`
_JOB_TYPES = {name: kind for name, kind in get_type_hints(Merge).items() if name != "contributions"}


class _Tagged(msgspec.Struct, frozen=True, tag=True):
    pass


# --------------------------------------------------------------------- orders


class Begin(_Tagged, frozen=True):
    """A start of the first syncer takes this one for number `part[0]` of `part[1]`."""

    part: tuple[int, int]
    run_id: str
    began_ms: int
    release: str
    config: dict[str, Any]
    is_restored: bool  # a `SetUp` with a part follows at once


class SetUp(_Tagged, frozen=True):
    """The run's model is known. Without a `part` to restore, the first weights are to come."""

    config: dict[str, Any]
    layout: Layout
    versions: list[Version]
    most_bytes: int  # of a learner's payload
    part: PartName | None = None
    uses_held: bool = False  # learners hold what the part says, as after a distributed checkpoint
    guard: GuardHistory = {}


class Allow(_Tagged, frozen=True):
    """These public keys are on the first syncer's allow-list, under these names."""

    keys: dict[bytes, str]


class Admit(_Tagged, frozen=True):
    """The learner of this session is a member of the run."""

    session: str
    learner: str
    keeps_versions: bool  # as in `Merger`


class Dismiss(_Tagged, frozen=True):
    """End this session, and report that it has `Left`."""

    session: str


class TakeInitial(_Tagged, frozen=True):
    """Publish an upload as the fragment's first version."""

    upload: int
    version: Version


class Contributor(msgspec.Struct, frozen=True, array_like=True):
    """What the core has added to an upload that is to be merged; see `Contribution`."""

    upload: int
    learner: str
    incarnation: str
    arrived_s: float
    weight: float
    contents: Contents | None


class DoMerge(_Tagged, frozen=True):
    """Carry out a `Merge`. `job` has its fields except the contributions."""

    job: dict[str, Any]
    contributors: list[Contributor]

    @classmethod
    def of(cls, job: Merge) -> DoMerge:
        """Return the order for a job whose contributions' values are the numbers of uploads."""
        contributors = []
        for held in job.contributions:
            upload: Any = held.values
            noted = (held.learner, held.incarnation, held.arrived_s, held.weight, held.contents)
            contributors.append(Contributor(upload.number, *noted))
        return cls({name: getattr(job, name) for name in _JOB_TYPES}, contributors)

    def as_job(self, uploaded: Callable[[int], Contribution]) -> Merge:
        """Return the job, given a function that finds an upload by its number."""
        contributions = []
        for contributor in self.contributors:
            noted = msgspec.structs.asdict(contributor)
            contributions.append(dataclasses.replace(uploaded(noted.pop("upload")), **noted))
        fields = {name: msgspec.convert(self.job[name], kind) for name, kind in _JOB_TYPES.items()}
        return Merge(contributions=tuple(contributions), **fields)


class Booked(_Tagged, frozen=True):
    """The core knows of a merge. Its syncer now sends that version, and all guards learn of it."""

    fragment: int
    guard: GuardHistory


class Deliver(_Tagged, frozen=True):
    """Carry out a `SendFragment`."""

    action: SendFragment


class ForgetVersions(_Tagged, frozen=True):
    """Carry out a `Forget`."""

    fragment: int
    version: Version


class Drop(_Tagged, frozen=True):
    """The core has no more use for these uploads."""

    uploads: list[int]


class WritePart(_Tagged, frozen=True):
    """Write your part of a checkpoint under this name. No merge is under way."""

    part: PartName
    is_cut: bool


class KeepParts(_Tagged, frozen=True):
    """Delete all your parts but these. The first syncer has those of all checkpoints."""

    parts: list[str]


class End(_Tagged, frozen=True):
    """The run is over, and so is your process."""

    status: str
    reason: str


class ReadPiece(_Tagged, frozen=True):
    """Send the piece of a part that begins at this byte. It comes over a connection of its own."""

    part: PartName
    offset: Count


class WritePiece(_Tagged, frozen=True):
    """Store the next piece of a part of `size` bytes. It comes over a connection of its own."""

    part: PartName
    offset: Count
    size: Count
    data: bytes


Order = (
    Begin
    | SetUp
    | Allow
    | Admit
    | Dismiss
    | TakeInitial
    | DoMerge
    | Booked
    | Deliver
    | ForgetVersions
    | Drop
    | WritePart
    | KeepParts
    | End
    | ReadPiece
    | WritePiece
)


# --------------------------------------------------------------------- reports


class Ready(_Tagged, frozen=True):
    """I hold my fragments, if the run has any yet."""


class LacksPart(_Tagged, frozen=True):
    """I do not have the part that I am to restore: send it."""


class Trouble(_Tagged, frozen=True):
    """Why I do not do what was asked."""

    reason: str


class Attached(_Tagged, frozen=True):
    """A learner has connected to me with this session."""

    session: str


class Left(_Tagged, frozen=True):
    """The session has ended here. I keep what had come of the uploads that were `begun`."""

    session: str
    reason: str
    begun: list[ContributionHeader | SnapshotPart]
    wire_bytes: tuple[int, int]


class Uploaded(_Tagged, frozen=True):
    """A learner has sent this header. I keep its values under the number `upload`."""

    session: str
    header: OF_A_FRAGMENT
    upload: int = 0  # 0: there are none
    refusal: tuple[str, str] | None = None  # why they are unusable, as `PayloadError` has it
    digest: str = ""  # of first weights, as they would be published


class MergeDone(_Tagged, frozen=True):
    """The oldest merge of this fragment that was ordered is done."""

    fragment: int
    result: MergeResult
    guard: GuardHistory


class PartWritten(_Tagged, frozen=True):
    """The part is on my disk, or `error` says why not."""

    part: str
    error: str = ""
    errno: int | None = None  # only if that disk is the first syncer's too


class Activity(_Tagged, frozen=True):
    """The bytes of those sessions that have moved any, and how far a checkpoint is."""

    wire_bytes: dict[str, tuple[int, int]]
    tensors_left: int


class Stranger(_Tagged, frozen=True):
    """Somebody has sent me what no learner sends."""

    peer: str
    reason: str


class Caution(_Tagged, frozen=True):
    """A warning for the run's operator."""

    text: str


class Signalled(_Tagged, frozen=True):
    """My process was told to end. I stay until the run is saved."""

    reason: str
    is_moving: bool  # it is started again, so the run goes on


class Piece(_Tagged, frozen=True):
    """The answer to `ReadPiece` or, without data, to `WritePiece`."""

    size: int  # of the whole part
    data: bytes = b""


Report = (
    Ready
    | LacksPart
    | Trouble
    | Attached
    | Left
    | Uploaded
    | MergeDone
    | PartWritten
    | Activity
    | Stranger
    | Caution
    | Signalled
    | Piece
)

_orders: msgspec.msgpack.Decoder[Order] = msgspec.msgpack.Decoder(Order)
_reports: msgspec.msgpack.Decoder[Report] = msgspec.msgpack.Decoder(Report)


def wrap(message: Order | Report) -> BetweenSyncers:
    """Return the message as a channel carries it."""
    return BetweenSyncers(body=msgspec.msgpack.encode(message))


def order_in(message: BetweenSyncers) -> Order:
    """Return what the first syncer has wrapped. Raises ValueError."""
    return _orders.decode(message.body)


def report_in(message: BetweenSyncers) -> Report:
    """Return what a further syncer has wrapped. Raises ValueError."""
    return _reports.decode(message.body)
