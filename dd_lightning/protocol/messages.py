"""Every message between learners, operators and the syncer, as typed msgspec structs.

A message is a header: one of these structs in msgpack, with its checksum at the end. Those marked
*payload* carry the raw bytes of one fragment's tensors beside it. Nothing that comes over a wire is
ever unpickled. Messages are idempotent: losing, repeating, delaying or reordering them costs time
and nothing else (`dd_lightning/README.md`).
"""

from __future__ import annotations

from collections import UserDict
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Annotated, Any, Literal, NamedTuple

import msgspec

from dd_lightning.protocol import header_bytes
from dd_lightning.protocol.data.hands import Deck, Hand, Number, Ranges

if TYPE_CHECKING:
    from torch import Tensor

PROTOCOL_VERSION = 17

BY_STEPS, BY_ITSELF = "steps", "itself"
"""What ends a learner's loop: `max_steps`, so that it can follow the run's progress; or its own
count, as of epochs. Empty: unknown."""

HELD = "held"
"""`Pull.base` of a first pull after a re-attach: answer with whatever the learner holds."""

# --------------------------------------------------------------------- types of fields

Count = Annotated[int, msgspec.Meta(ge=0, le=2**62)]
"""Whatever counts up; no sum or product of a few overflows the syncer's arithmetic."""

Shift = Annotated[int, msgspec.Meta(ge=-(2**62), le=2**62)]
"""A difference of two counts."""

Seconds = Annotated[float, msgspec.Meta(ge=0, le=1e12)]
"""A duration. NaN and infinity are refused: one in a moving average would stay there for ever."""

Name = Annotated[str, msgspec.Meta(min_length=1, max_length=200)]
"""Of a learner or an incarnation: it is on every row of the tape and in every table."""

OptionalName = Annotated[str, msgspec.Meta(max_length=200)]
"""As `Name`, or empty."""

Text = Annotated[str, msgspec.Meta(max_length=4096)]

Version = tuple[int, int]
"""(epoch of the syncer, number of merges that this fragment has seen); a later one is greater."""

RoundKey = tuple[int, int]
"""(epoch, round number): names a round."""

ApplyDone = tuple[Count, Count, Version]
"""(after which inner step, which fragment, which version) a learner applied."""

MOST_LOGGED = 32  # values in a report


class Contents(NamedTuple):
    """The training in one version of a fragment: its tokens, and the run's step at its merge."""

    tokens: Count
    step: Count


class Size(NamedTuple):
    """How much the learner of a data slot trains, and for how long the run has gone without it."""

    slot: Count
    learner: Name
    batch: Annotated[float, msgspec.Meta(gt=0)]  # tokens in a step
    tokens_per_s: Annotated[float, msgspec.Meta(ge=0)]
    away_s: Seconds = 0.0


MOST_SIZES = 8
LargestSizes = Annotated[tuple[Size, ...], msgspec.Meta(max_length=MOST_SIZES)]


class Saved(msgspec.Struct, frozen=True):
    """What a learner would have said in a `Join` when it wrote its checkpoint."""

    versions: tuple[Version, ...]
    pending: tuple[tuple[Count, Count], ...]
    contents: tuple[Contents | None, ...]
    rollbacks: Count | None = None
    rolled_back_to: Contents | None = None
    sizes: LargestSizes = ()

    @property
    def odometer(self) -> int:
        """Where a process that goes on from these weights begins to count its tokens."""
        return max((tokens for _, tokens in self.pending), default=0)

    @property
    def totals(self) -> tuple[Contents | None, ...]:
        """What each saved fragment contains, including the learner's unmerged work."""
        return tuple(
            base and Contents(base.tokens + tokens, base.step + steps)
            for base, (steps, tokens) in zip(self.contents, self.pending, strict=False)
        )


class Message(msgspec.Struct, frozen=True, kw_only=True, tag=True, forbid_unknown_fields=True):
    """Base of all messages."""


class OfGeneration(Message):
    """From or to a learner that was admitted under `generation`. Of an ended one it is void."""

    generation: Count


class OfRound(OfGeneration):
    """About one round, which merges `fragment`."""

    epoch: Count
    round: Count
    fragment: Count

    @property
    def key(self) -> RoundKey:
        """Names the round."""
        return (self.epoch, self.round)


# --------------------------------------------------------------------- tensors and bytes


class TensorInfo(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """One tensor of the layout, by its canonical name and full (unsharded) shape."""

    name: str
    shape: tuple[Count, ...]
    # "parameter" | "embedding" (always averaged) | "head" | "buffer" | "frozen" (until trained)
    kind: str = "parameter"
    module: str = ""  # of a buffer: canonical name of its module's first parameter, or ""

    @property
    def is_trained(self) -> bool:
        """A parameter that is trained from the start: part of every contribution."""
        return self.kind in ("parameter", "embedding", "head")

    def of_run(self, frozen: Collection[str]) -> TensorInfo:
        """As the run has it: there these were frozen at its beginning, and no others."""
        own = "parameter" if self.kind == "frozen" else self.kind
        return msgspec.structs.replace(self, kind="frozen" if self.name in frozen else own)


class TensorPart(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Where one tensor lies in a payload: `length` elements from flat element `offset` on."""

    name: str
    dtype: str
    offset: int
    length: int


class Extra(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """An entry of the model's `state_dict` that the layout does not cover, or a remark on one that
    it does. It travels in the header of a payload; `protocol/model/fates.py` has the rules."""

    name: str
    fate: str
    why: str = ""
    dtype: str = ""
    shape: tuple[Count, ...] = ()
    data: bytes | None = None  # its elements, raw and dense; None: too large, or not needed
    digest: str = ""  # of a constant's values
    same_as: str = ""  # the tensor that it is tied to, or began as a copy of
    sparse: str = ""  # its layout, if that is not dense


class Payload(
    msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True
):
    """Describes the bytes that travel beside a header."""

    codec: str  # name of the codec, as in `algorithm.codec`
    # "values" | "delta" (base minus values) | "change" (of Θ); buffers are values under each
    kind: str
    parts: tuple[TensorPart, ...]
    num_bytes: int
    digest: str  # `checksum` of the bytes
    # Of what was frozen when the run began: those that both ends have by now. They are of `kind`
    # too; the others are values.
    unfrozen: tuple[str, ...] = ()
    extra: tuple[Extra, ...] = ()


NO_PAYLOAD = Payload(codec="none", kind="values", parts=(), num_bytes=0, digest="")
"""Of a header whose tensors are not encoded yet."""


# --------------------------------------------------------------------- learner to syncer


class Join(Message):
    """(Re)attach: who I am, what I hold. Answered by `Welcome`, `Refused`; repeated until then.

    `number` grows with each join of this process and `incarnation` names the process life, so a
    repeated join gets the same generation. `continues`: this process lived on and has loaded every
    fragment once; then `versions`, `odometer`, `pending` state what it holds. `cut`: it was
    restored from its part of that consistent cut, which they then speak of; `former`: the
    incarnation whose account it carries on.
    """

    learner: Name
    incarnation: Name
    number: Count
    protocol: int = PROTOCOL_VERSION
    run_id: str = ""
    generation: Count = 0  # the last one this process held, 0: none
    continues: bool = False
    takeover: bool = False
    tensors: tuple[TensorInfo, ...] = ()
    dtype: str = "float32"  # of the learner's own parameters
    is_refit: bool = False  # its script has finished a training before, and was not restarted
    step: Count = 0  # inner steps done, over all incarnations that state was carried through
    start_step: Shift = 0  # its position in its schedule, less `step`
    odometer: Count = 0  # tokens of this incarnation
    versions: tuple[Version, ...] = ()  # held per fragment
    received: tuple[Version, ...] = ()  # newest that has arrived per fragment: changes may follow
    pending: tuple[tuple[Count, Count], ...] = ()  # (c_steps, c_tokens) per fragment
    unheard: tuple[ApplyDone, ...] = ()  # applies that may not be on the tape
    epoch: Count = 0  # in which it was admitted last, 0: never
    started: Count = 0  # as the last `Welcome` said: tells two syncers of one epoch apart
    config: dict[str, Any] = {}  # as the last `Welcome` said: for a syncer that lost its disk
    cut: OptionalName = ""
    former: OptionalName = ""
    state_from: str = "cold"  # self | checkpoint | peer | cold
    state_step: Count = 0
    wants_state: bool = False  # has no inner state of its own: a peer's is welcome
    data_position: Count = 0  # micro-batches drawn, of its checkpoint, or by now if it lived on
    skips: bool = False  # its data can begin at a later position
    data_slot: int | None = None
    strategy: str = ""
    ranks: int = 1
    max_steps: int | None = None
    host: str = ""
    pid: int = 0
    release: OptionalName = ""  # of dd_lightning
    bound: OptionalName = ""  # `BY_STEPS`, `BY_ITSELF`, or unknown
    asks_slot: bool = False  # it does not join yet, and is answered by `SlotGiven`
    meaning: dict[str, Text] = {}  # what gives its weights their meaning, by field
    may_differ: tuple[Name, ...] = ()  # patterns of those fields in which learners may differ
    has_files: bool = False  # such as a tokenizer's: it answers `FilesWanted`
    uses_adam: bool = True  # for all its parameters; `algorithm.merge=auto` asks
    state_epoch: Count = 0  # in which its checkpoint was written
    can_compare: bool = False  # it answers `Welcome.compare`
    rollbacks: Count | None = None  # as in its last welcome
    gpu_memory_gb: float | None = None  # of its GPU; `algorithm.fragments=auto` asks
    batch_size: Count = 0  # samples in a micro-batch of all its ranks together; 0: unknown
    # Of `versions`, as each `Fragment` said. Without versions: of the saved weights that this
    # process has given up for a download that is not complete.
    contents: tuple[Contents | None, ...] = ()
    rolled_back_to: Contents | None = None  # as in its last welcome
    sizes: LargestSizes = ()  # as in its last `Pong`
    saved: Saved | None = None  # of a new process: it could go on from its checkpoint's weights
    settings: dict[Name, Name] = {}  # a checksum of each that a resume can change, by its key

    def contents_of(self, fragment: int, version: Version) -> Contents | None:
        """Return what that version contains, if this join has stated it."""
        is_stated = fragment < min(len(self.contents), len(self.versions))
        return self.contents[fragment] if is_stated and self.versions[fragment] == version else None

    @property
    def weights_from(self) -> str:
        """Where its weights come from. `state_from` may tell only of its inner optimizer."""
        return "self" if self.continues else self.state_from

    @property
    def continued_at(self) -> int:
        """The step of a training outside the run that this process continues; else 0."""
        return 0 if self.step or self.generation or self.run_id else max(0, self.start_step)


class Initial(OfGeneration):
    """*Payload.* Fragment `fragment` of version 0, from the first learner admitted."""

    fragment: Count
    payload: Payload = NO_PAYLOAD


class Progress(OfGeneration):
    """Coalesced report after inner steps; also the heartbeat (`step` unchanged then).

    `state`: "training" | "paused" | "waiting" (inside a step boundary under `wait: overlap`).
    `step_seconds`: durations of the steps finished since the last report. `boundary_seconds`: of
    the boundaries before them, as far as no wait is in them.
    """

    step: Count
    odometer: Count
    state: str = "training"
    step_seconds: tuple[Seconds, ...] = ()
    boundary_seconds: tuple[Seconds, ...] = ()
    data_position: Count = 0  # micro-batches drawn, over all lives
    trained: dict[Name, Number] = {}  # `Hand.trained`, by the name of each deck that it reads
    seconds_stepping: Seconds = 0.0  # of this process
    losses: tuple[float, ...] = ()  # training loss of (at most) the last 20 steps
    ping: Count = 0  # number of this report, answered by `Pong` when > 0
    rtt_ms: Seconds | None = None  # median of the round trips measured so far
    last_error: str = ""
    position: Count | None = None  # in its schedule
    clock: tuple[Count, Count] | None = None  # epoch and number of the `Clock` that it follows
    bound: OptionalName = ""  # as in `Join`; a loop may know it only after that
    max_steps: Count | None = None  # instead of its `Join`'s, once it has counted its epochs
    rate: float | None = None  # the highest learning rate of its last step
    reloading: bool = False  # it waits for all of Θ
    digests: tuple[OptionalName, ...] = ()  # of its own first weights, by fragment
    codec_s: Seconds = 0.0  # to encode or to decode a fragment, whichever takes longer
    # the newest values that its module has logged, if there are new ones
    logged: Annotated[tuple[tuple[Name, float], ...], msgspec.Meta(max_length=MOST_LOGGED)] = ()


class ContributionHeader(OfRound, tag="Contribution"):
    """*Payload.* Values of one fragment after `step`, with what no merge has of it yet.

    They cover the tokens (odometer − tokens, odometer] of this process. `final`: handed in after
    the last step. `unasked`: under `wait: overlap`, at the learner's own step of that round.
    """

    step: Count
    steps: Count  # since the last merge that has this learner's work
    tokens: Count  # likewise
    odometer: Count
    base: Version  # that the learner held then
    payload: Payload = NO_PAYLOAD
    fingerprint: str = ""  # of the layout
    boundary_wait_s: Seconds = 0.0  # from the pull's arrival to the snapshot
    final: bool = False
    unasked: bool = False
    cut: OptionalName = ""  # the last consistent cut that the learner had recorded before
    reloads: Count = 0  # of all of Θ, by this process so far
    rate_factor: Annotated[float, msgspec.Meta(ge=0, le=1e12)] = 1.0  # see `guard.Measured`
    bits: Literal[0, 1, 2, 4] = 0  # as in `Pull`

    def marked_final(self) -> ContributionHeader:
        """The same, handed in after the last step."""
        return msgspec.structs.replace(self, final=True)


class SnapshotPart(ContributionHeader, tag="SnapshotPart"):
    """*Payload.* Answer to `Freeze`: one fragment of a snapshot, all of which is of one `step`."""

    contents: Contents | None = None  # of `base`


class Contributed(OfRound):
    """*Payload*, always empty, so that it follows its contribution on the same connection: I have
    sent it `times` times since my last join. If it is not there now, it was lost: `Pull.lost`."""

    times: Count
    payload: Payload = NO_PAYLOAD


class Nothing(OfRound):
    """Answer to a final pull: the learner holds nothing of this fragment that no merge has."""

    odometer: Count


class Received(OfGeneration):
    """Fragment `fragment` has arrived (not yet been applied): opens the outbox for the next."""

    fragment: Count
    version: Version


class Applied(OfGeneration):
    """A fragment was applied at the boundary after `step`. `odometer` and (`steps`, `tokens`):
    T and c right after it; `tokens_before`: c just before, after settling a merged snapshot."""

    step: Count
    fragment: Count
    version: Version
    odometer: Count
    steps: Count
    tokens: Count
    tokens_before: Count
    settled: RoundKey | None = None  # the round of the snapshot that `merged_upto` settled
    cut: OptionalName = ""  # the last consistent cut that the learner had recorded before
    reload: bool = False  # as a part of all of Θ, after which the inner optimizer was reset


class Installed(OfGeneration):
    """The learner has applied all `Staged` fragments of this order at the boundary after `step`."""

    order: Count
    step: Count
    odometer: Count
    versions: tuple[Version, ...]
    contents: tuple[Contents | None, ...]
    kept_tokens: Count  # which it has trained since its snapshot, and has put on top


class Checkpointed(OfGeneration):
    """The learner wrote its own checkpoint (Lightning's) at `step`."""

    step: Count
    data_position: Count


class FirstBatches(OfGeneration):
    """A digest of the first batches of this process, which no other learner should have."""

    digest: Annotated[str, msgspec.Meta(max_length=64)]
    asks: bool = False  # for a `DataVerdict` if another has


MOST_REMARK_CHARACTERS, MOST_UNSAVED = 1000, 256


class Remark(OfGeneration):
    """A learner's warning about its model, for the operator, who may never read its log."""

    text: Annotated[str, msgspec.Meta(max_length=MOST_REMARK_CHARACTERS)]
    is_note: bool = False  # no reason to worry


class FilesPart(OfGeneration):
    """Answer to `FilesWanted`: bytes of a zip archive that is `total` bytes long."""

    offset: Count
    total: Count
    data: bytes


class ResultPart(OfGeneration):
    """Bytes of the model that a released learner's `fit` has left, which has `total` bytes.
    Without data it asks for a `ResultWanted`, and `offset` says how much was sent."""

    offset: Count
    total: Count
    data: bytes


SKETCH_SIZE = 5
Sketch = Annotated[tuple[float, ...], msgspec.Meta(min_length=SKETCH_SIZE, max_length=SKETCH_SIZE)]


class UnsavedBuffers(OfGeneration):
    """Name, shape and sketch of each buffer that no `state_dict` has.

    A sketch is the buffer's norm, followed by random projections of it.
    """

    buffers: Annotated[tuple[tuple[str, str, Sketch], ...], msgspec.Meta(max_length=MOST_UNSAVED)]


MOST_KEYS, MOST_FIELDS, MOST_DOUBLINGS = 2048, 4, 18


class DataSummary(OfGeneration):
    """The length of a learner's training, and the smallest checksums of its samples."""

    steps: Count = 0  # of a loop that ends after its epochs; 0: unknown
    batches: Count = 0  # in one epoch; 0: unknown
    trained: Annotated[tuple[Count, ...], msgspec.Meta(max_length=MOST_KEYS)] = ()
    held_out: Annotated[tuple[Count, ...], msgspec.Meta(max_length=MOST_KEYS)] = ()
    # Of a stream instead: some of its first 2**doublings samples in their order, by one tensor.
    drawn: Annotated[tuple[Count, ...], msgspec.Meta(max_length=MOST_KEYS)] = ()
    doublings: Annotated[int, msgspec.Meta(ge=0, le=MOST_DOUBLINGS)] = 0
    field: Annotated[int, msgspec.Meta(ge=0, lt=MOST_FIELDS)] = 0
    is_part: bool = False  # no other learner is meant to draw these samples
    asks: bool = False  # for a `DataVerdict`; with `drawn`, only for one that refuses
    asks_length: bool = False  # for one too, but only other `steps` may refuse it
    decks: Annotated[tuple[Name, ...], msgspec.Meta(max_length=64)] = ()  # that must be shared
    first_batch: OptionalName = ""  # a digest, if it is of a stream that nobody divides


class Holding(OfGeneration):
    """The places of a data set that a learner has read and holds. With a `number` it asks for a
    `Lease` of `wanted` more."""

    deck: Deck
    hand: Hand
    part: Count  # of a pass, which is its own
    number: Count = 0
    wanted: Number = 0
    batch: Count = 0  # places in a batch; 0: one place lasts for many
    keeps_part: bool = False  # it reads its whole part itself, however slow it is
    is_opening: bool = False  # of a new process, which goes on with its slot's hand
    assumed: Number = 0  # how far that has trained by its position, if the syncer has no hand
    is_news: bool = False  # it goes on otherwise than the event log says
    dealt: Ranges = []  # as the last `Lease` said, which a syncer in `epoch` gave
    epoch: Count = 0


class FragmentWanted(OfGeneration):
    """A released learner asks for a whole fragment of the global weights."""

    fragment: Count


STOPPED_EARLY = "stopped early"  # reason of a Finish: others need not end for it


class Finish(OfGeneration):
    """The learner has done its last inner step and answers final pulls from now on."""

    step: Count
    odometer: Count
    reason: str = "done"


class Goodbye(OfGeneration):
    """The learner leaves now; what it still holds is lost as `unsent`."""

    reason: str


@dataclass(frozen=True, slots=True)
class Contribution:
    """A learner's tensors of one fragment with their header, on the way from its core to the merge.

    Version 0 of a fragment travels in the same way, under an `Initial` header; and, without
    values, word of a contribution that was sent before (`Contributed`).

    Args:
        values: by name. At the syncer, of a payload of kind "delta": base minus values.
        anchor: at the learner, the values of `header.base`: send the difference. None: send values.
        reference: at the learner, what later work builds on if this is merged (`apply: rebase`).
        owed: at the learner, what rounding left out of earlier ones: it goes with this difference.
        left_out: at the learner, what rounding leaves out of this one, `owed` included. Whoever
            encodes it fills this in, each time with the same.
        extra: at the learner, makes `Payload.extra`; it may wait for copies from the device.
        learner, incarnation: at the syncer, who sent it.
        arrived_s, weight: at the syncer, when it came and what it counts in the merge.
    """

    header: ContributionHeader | Initial | Contributed
    values: Mapping[str, Tensor]
    anchor: Mapping[str, Tensor] | None = None
    reference: Mapping[str, Tensor] | None = None
    owed: Mapping[str, Tensor] | None = None
    left_out: UserDict[str, Tensor] = field(default_factory=UserDict)
    learner: str = ""
    incarnation: str = ""
    arrived_s: float = 0.0
    weight: float = 0.0
    extra: Callable[[], tuple[Extra, ...]] = tuple
    contents: Contents | None = None  # at the syncer: of `header.base`, if the join has stated it

    @property
    def work(self) -> ContributionHeader:
        """The header of a contribution to a round."""
        assert isinstance(self.header, ContributionHeader)
        return self.header


# --------------------------------------------------------------------- syncer to learner


class Welcome(Message):
    """Admission under `generation`. Fragments follow (except as `protocol` says under epochs)."""

    learner: str
    number: int  # the join this answers
    generation: int
    epoch: int
    run_id: str
    config: dict[str, Any]  # SyncerConfig as plain values
    fragments: tuple[tuple[str, ...], ...]  # tensor names per fragment
    averaged: tuple[str, ...]  # names merged by the average whatever the rule
    fingerprint: str
    send_initial: bool  # True: hand in version 0 of every fragment first (`Initial`)
    clock: int  # the run clock now
    offset: int  # s of `C·P >= r·H + s`
    next_round: int
    merged_upto: tuple[RoundKey | None, ...]  # per fragment
    data_slot: int
    num_data_slots: int
    start_step: int  # inner steps the schedule of a newcomer starts at (the run's clock)
    peer_address: str  # where the learner's connection comes from, as the syncer sees it
    data_position: int = 0  # where the slot's data goes on, as far as it was heard of
    donated: bool = False  # a peer's inner state comes, or `StateOver` says that none does
    cut: str = ""  # admitted as part of the run restored from this cut, with all that it holds
    reload: bool = False  # it lived on beside a restored run: take Θ as it is
    frozen: tuple[str, ...] = ()  # names that travel once a learner has trained them
    initialized: bool = False  # the first weights are there
    waits_for_room: bool = False  # it sends nothing unasked before `RoomUpTo` allows it
    buffers: tuple[TensorInfo, ...] = ()  # of the run, that it lacks or has in another shape
    release: OptionalName = ""  # of dd_lightning
    started: int = 0  # Unix time in ms at which this start of the syncer began
    position: int | None = None  # where a new process that follows the run begins its schedule
    pace: int = 1  # as in `Pull`, until one comes
    divides: bool = True  # a script's epochs among the learners, under data="auto"
    rollbacks: int | None = None  # that the run has had; None: the syncer has lost its records
    compare: bool = False  # its first download waits for `Progress.digests`
    is_new_id: bool = False  # the run knows of no earlier join under this id
    resumes: bool = False  # it goes on from the weights of `Join.saved`, and loads none
    rolled_back_to: Contents | None = None  # the model right after the run's last rollback
    first_started: int = 0  # Unix time in ms at which the run began


class Refused(Message):
    """The join is refused. `fatal`: joining again will not help; else it may, for `retry_s`.
    Neither: this syncer is the wrong one, so the learner trains on and dials again."""

    number: int
    reason: str
    fatal: bool = True
    retry_s: Seconds = 0.0  # the lease of the id's holder, whose close we may not have seen yet


class SlotGiven(Message):
    """Answer to `Join.asks_slot`: the data slot that is kept for this learner."""

    run_id: str
    index: Count
    count: Count
    seed: int
    learners: Count = 0  # that are planned; 0: there is no plan
    divides: bool = True  # as in `Welcome`


class Lease(OfGeneration):
    """Answer to `Holding`: the learner's hand with more places, and all that is dealt so far."""

    deck: str
    number: int
    hand: Hand
    dealt: Ranges
    epoch: int


class DataVerdict(OfGeneration):
    """Answer to a message that `asks`: why the learner must not train on its data, or ""."""

    refusal: str = ""


class FilesWanted(OfGeneration):
    """Send the part of your model's files that begins at this byte."""

    offset: Count


class ResultWanted(OfGeneration):
    """Answer to `ResultPart`: the syncer needs nothing before this byte."""

    offset: Count
    is_lost: bool = False  # what was sent from there on has not arrived


class Rejoin(OfGeneration):
    """Answer to any message of an ended generation; acted on only by who still holds it."""


class SendInitial(OfGeneration):
    """Hand in version 0 of these fragments: the learner that was to do it is gone, or they did not
    arrive."""

    fragments: tuple[int, ...]


class Fragment(OfGeneration):
    """*Payload.* Θ_p, newest version. `merged_upto`: last round that merged a contribution of this
    incarnation. `round`: the merge that made this version ((epoch, 0): start or restore). `since`:
    the payload holds the changes from that version on, one for each; the digest of what they make
    is `makes`."""

    fragment: int
    version: Version
    round: RoundKey
    merged_upto: RoundKey | None
    payload: Payload
    since: Version | None = None
    makes: str = ""
    coarse: bool = (
        False  # of a coarse copy: one change leads here from `since`, however old that is
    )
    keep: bool = False  # the learner keeps its unmerged work on top of it
    floor: int = 0  # weights of fewer merges are outdated or rounded, and are not mixed in
    contents: Contents | None = None


class Staged(Fragment):
    """*Payload.* A fragment that is applied only together with all others of the same `order`."""

    order: Count = 0  # a higher one voids all lower ones of this epoch, also a `Freeze`


class Freeze(OfGeneration):
    """Copy all fragments at one boundary, upload them, and train on. A repeat copies nothing.

    The snapshot's parts belong to the P rounds from `first_round` on.
    """

    epoch: Count
    order: Count  # as in `Staged`
    first_round: Count
    merged_upto: tuple[RoundKey | None, ...]
    bits: Literal[0, 1, 2, 4]  # as in `Pull`; 0 asks for values
    missing: dict[int, Count]  # `Pull.lost` for each fragment that has not come


class Pull(OfRound):
    """Contribute fragment `fragment` to round `round` once `base` has been applied and c >= 1.

    `lost`: the contribution to that round was sent so many times and did not arrive: send it again.
    """

    base: Version | str  # a version, or "held"
    merged_upto: RoundKey | None
    final: bool = False
    values: bool = False  # True: send values, not a delta (the base is no longer kept)
    lost: int = 0
    pace: int = 1  # steps of the run's clock in one of this learner: so many more rounds it answers
    # Above 0: send only your own unmerged work, in so many bits. The syncer needs no base for that.
    bits: Literal[0, 1, 2, 4] = 0


class Verdict(OfRound):
    """A contribution was refused, and why. `reload`: load Θ and reset the inner optimizer."""

    reason: str
    reload: bool = False
    reloads: Count = 0  # as the contribution said: a learner that has reloaded since is healed


class Closed(OfGeneration):
    """Rounds of `fragment` up to `round` are closed: queued contributions to them are dropped."""

    fragment: int
    round: RoundKey


class FinishNow(OfGeneration):
    """Stop training at the next boundary, then hand in (budget reached, straggler, shutdown)."""

    reason: str


class Clock(OfGeneration):
    """After the learner's own `step` the run was at `position` of its schedule, and it moves by
    `pace` with each further step."""

    epoch: Count
    number: Count
    step: Count
    position: Count
    pace: float
    back: bool = False  # a schedule that is ahead goes back; else it stands until the run is there
    overtime: Count = 0  # the syncer says when to end; without it, so far beyond `max_steps`


class ClockTaken(OfGeneration):
    """Learner to syncer: it has followed this clock from the end of its `step` on."""

    step: Count
    clock: Clock


class RoomUpTo(OfGeneration):
    """`wait: overlap`: the syncer has room for contributions to all rounds up to this one."""

    round: Count


class Stay(OfGeneration):
    """To a finished learner: more of its work is asked for as soon as the syncer has room. To one
    that waits for the first weights: their upload has advanced."""


RUN_STOPPED = "the run was stopped at its syncer"  # a learner logs this, and `join` looks for it
WORK_LOST = "its last work is not in the model"  # likewise


class Released(OfGeneration):
    """The learner may go: its work is merged and on disk, or is not waited for any more."""

    together: bool = False  # the run is over, and the learner has its final weights
    stopped: bool = False  # the run was stopped before its end, and can be resumed
    lacks: tuple[Version, ...] = ()  # the fragments' versions, if it has only approximations
    lost_steps: int = 0  # its last ones, which some fragment lacks; 0 if they are only a few


class Pong(OfGeneration):
    """Answer to `Progress.ping`."""

    ping: int
    stalled: str = ""  # why none of this learner's work has been merged for long, if so
    sizes: LargestSizes = ()  # for a syncer that is restarted from an old checkpoint


# --------------------------------------------------------------------- consistent cuts


class TakeCut(OfGeneration):
    """Syncer to learner: record your state for cut `cut` at the end of the next batch, or, with
    `at_clock`, of the first one at which your own schedule clock has reached it. Repeated."""

    cut: Name
    at_clock: int | None = None


class CutOver(OfGeneration):
    """Syncer to learner: the cut is done, or (not `complete`) came to nothing."""

    cut: Name
    complete: bool


class CutRecorded(OfGeneration):
    """Learner to syncer: its state of after `step` and `odometer` is its part of the cut. What it
    contributes and applies from here on carries the cut's id."""

    cut: Name
    step: Count
    odometer: Count


class CutTaken(OfGeneration):
    """Learner to syncer: its part is on disk under `file`; or, with `error`, is not, and why."""

    cut: Name
    file: Text = ""
    error: Text = ""


# --------------------------------------------------------------------- donated optimizer state


class StatePart(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Elements [offset, offset + length) of one entry of an inner optimizer's state.

    `number`: a plain number of the optimizer, sent as one float64 or int64 element.
    """

    optimizer: Count  # which of the learner's optimizers
    parameter: str  # canonical name
    key: str  # as "exp_avg"
    dtype: str
    shape: tuple[Count, ...]
    offset: Count
    length: Count
    number: bool = False


class StatePayload(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Describes the bytes beside a `StateChunk`: the parts' elements, raw, in order."""

    parts: tuple[StatePart, ...]
    num_bytes: int
    digest: str  # `checksum` of the bytes


class Inner(OfGeneration):
    """The learner's inner optimizer, by a digest of its description ("": its state cannot travel).
    Said after every welcome, and again and again while it waits for a peer's state."""

    optimizer: Annotated[str, msgspec.Meta(max_length=64)]


class StateChunk(OfGeneration):
    """*Payload.* Donor to syncer to receiver: piece `chunk` of the inner optimizer's state that the
    donor held after `step`. `last`: none comes after it."""

    transfer: Count
    chunk: Count
    last: bool
    step: Count
    payload: StatePayload


class StateReceived(OfGeneration):
    """The receiver has every chunk below `chunks`: the donor may send as many more."""

    transfer: Count
    chunks: Count


class StateLoaded(OfGeneration):
    """The receiver has loaded the state that its donor held after `step`, and begins to train."""

    transfer: Count
    step: Count


class StateFailed(OfGeneration):
    """Donor or receiver cannot go on with a transfer (receiver, `transfer` 0: waits no longer)."""

    transfer: Count
    reason: Annotated[str, msgspec.Meta(max_length=1000)]


class DonateState(OfGeneration, omit_defaults=True):
    """To the donor: send the chunks of `transfer` below `upto`. The first one asks for the copy of
    the state at the next step boundary; `upto` grows as the receiver acknowledges."""

    transfer: int
    upto: int
    chunk_bytes: Count = 0  # of the largest chunk; 0: the donor's usual size


class StateComing(OfGeneration):
    """To a receiver, whenever it describes its optimizer: it is waited for rightly, although
    donors may be busy."""


class StateOver(OfGeneration):
    """To the donor: nothing more of that transfer is wanted. To the receiver (`transfer` 0): no
    state comes, begin without."""

    transfer: int
    reason: str


# --------------------------------------------------------------------- operators, who never join


class Query(Message):
    """Operator to syncer, over a control connection that never joined. Answered by `Answer`.

    `what`: "status" | "last_cut" | "checkpoint" | "stop" | "rollback_plan" | "rollback" |
    "rollback_result"; any other is answered with an error.
    """

    number: Count
    what: Annotated[str, msgspec.Meta(max_length=40)]
    cut: Count = 0  # of "checkpoint": the number to give it; 0: the next
    padding: bytes = b""  # ignored: `dd-lightning doctor --learner` measures the upload rate by it
    body: dict[str, Any] = {}  # of a site's "report" (`records/site_reports.py`), or a rollback


class Answer(Message):
    """Syncer to operator. `body`: plain JSON values; `error`: why there is none, "" when fine."""

    number: int
    body: dict[str, Any] = msgspec.field(default_factory=dict)
    error: str = ""


# --------------------------------------------------------------------- several syncers


class Attach(Message):
    """A learner's first word to each of several syncers, before its `Join`. They know it by its
    session, which is the same at all."""

    syncer: Count  # the number of the one that it is meant for
    addresses: Annotated[tuple[Text, ...], msgspec.Meta(max_length=10_000)]  # as it reaches them
    most_bytes: Count  # of its payloads


class BetweenSyncers(Message):
    """An order of the first syncer, or another one's report (`syncer/shards/messages.py`)."""

    body: bytes


OF_A_FRAGMENT = Initial | ContributionHeader | SnapshotPart | Contributed
"""What a learner sends to the syncer that stores the fragment. All else goes to the first one."""


# --------------------------------------------------------------------- headers as bytes

TO_SYNCER = (
    Join
    | Initial
    | Progress
    | ContributionHeader
    | SnapshotPart
    | Contributed
    | Nothing
    | Received
    | Applied
    | Installed
    | Checkpointed
    | FirstBatches
    | Remark
    | FilesPart
    | ResultPart
    | UnsavedBuffers
    | DataSummary
    | Holding
    | FragmentWanted
    | Attach
    | ClockTaken
    | Finish
    | Inner
    | StateChunk
    | StateReceived
    | StateLoaded
    | StateFailed
    | Goodbye
    | CutRecorded
    | CutTaken
)
TO_LEARNER = (
    Welcome
    | Refused
    | SlotGiven
    | Lease
    | DataVerdict
    | FilesWanted
    | ResultWanted
    | Rejoin
    | SendInitial
    | Fragment
    | Staged
    | Freeze
    | Pull
    | Verdict
    | Closed
    | Clock
    | FinishNow
    | RoomUpTo
    | Stay
    | Released
    | DonateState
    | StateChunk
    | StateComing
    | StateOver
    | Pong
    | TakeCut
    | CutOver
)

_encoder = msgspec.msgpack.Encoder()
_at_syncer = msgspec.msgpack.Decoder(TO_SYNCER | Query | BetweenSyncers)
_at_learner = msgspec.msgpack.Decoder(TO_LEARNER)
_at_operator = msgspec.msgpack.Decoder(Answer)
_at_first_syncer = msgspec.msgpack.Decoder(BetweenSyncers)


def encode(message: Message) -> bytes:
    """Header bytes of a message, with their checksum."""
    return header_bytes.pack(_encoder.encode(message))


def decode_at_syncer(header: bytes | memoryview) -> Message:
    """What a learner or an operator sent.

    Raises:
        Corrupt: the bytes changed on their way.
        ValueError: they are no message of ours.
    """
    return _at_syncer.decode(header_bytes.unpack(header))


def decode_at_learner(header: bytes | memoryview) -> Message:
    """What the syncer sent to a learner. Raises as `decode_at_syncer`."""
    return _at_learner.decode(header_bytes.unpack(header))


def decode_at_operator(header: bytes | memoryview) -> Message:
    """What the syncer answered to an operator. Raises as `decode_at_syncer`."""
    return _at_operator.decode(header_bytes.unpack(header))


def decode_at_first_syncer(header: bytes | memoryview) -> Message:
    """What a further syncer sent to the first one. Raises as `decode_at_syncer`."""
    return _at_first_syncer.decode(header_bytes.unpack(header))
