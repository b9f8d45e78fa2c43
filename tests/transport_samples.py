"""One message of every type, and a channel with a learner connected, for the transport's tests."""

from __future__ import annotations

import os
import socket
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from msgspec.structs import asdict

from dd_lightning.protocol.data.hands import Deck
from dd_lightning.protocol.header_bytes import checksum
from dd_lightning.protocol.messages import (
    Applied,
    Attach,
    Checkpointed,
    Clock,
    ClockTaken,
    Closed,
    Contributed,
    ContributionHeader,
    CutOver,
    CutRecorded,
    CutTaken,
    DataSummary,
    DataVerdict,
    DonateState,
    FilesPart,
    FilesWanted,
    Finish,
    FinishNow,
    FirstBatches,
    Fragment,
    FragmentWanted,
    Freeze,
    Goodbye,
    Holding,
    Initial,
    Inner,
    Installed,
    Join,
    Lease,
    Message,
    Nothing,
    Payload,
    Pong,
    Progress,
    Pull,
    Received,
    Refused,
    Rejoin,
    Released,
    Remark,
    ResultPart,
    ResultWanted,
    RoomUpTo,
    SendInitial,
    SlotGiven,
    SnapshotPart,
    Staged,
    StateChunk,
    StateComing,
    StateFailed,
    StateLoaded,
    StateOver,
    StatePayload,
    StateReceived,
    Stay,
    TakeCut,
    TensorInfo,
    UnsavedBuffers,
    Verdict,
    Welcome,
)
from dd_lightning.transport.addresses import free_pair
from dd_lightning.transport.learner_channel import LearnerChannel
from dd_lightning.transport.pieces import KeptPayloads
from dd_lightning.transport.rendezvous import Rendezvous
from dd_lightning.transport.syncer_channel import SyncerChannel

MOST_BYTES = 128 << 20
BOUND_S = 60.0  # on every wait of the tests: loose, for a busy machine
DECK = Deck("d", (3, 2))


def describe(data: bytes | memoryview) -> Payload:
    size = memoryview(data).nbytes
    return Payload(codec="none", kind="values", parts=(), num_bytes=size, digest=checksum(data))


def contribution(data: bytes | memoryview, round: int = 3) -> ContributionHeader:
    return ContributionHeader(
        generation=1,
        epoch=1,
        round=round,
        fragment=0,
        step=4,
        steps=2,
        tokens=64,
        odometer=128,
        base=(1, 2),
        payload=describe(data),
        fingerprint="abc",
    )


def fragment(data: bytes | memoryview) -> Fragment:
    return Fragment(
        generation=1,
        fragment=0,
        version=(1, 2),
        round=(1, 3),
        merged_upto=None,
        payload=describe(data),
    )


CLOCK = Clock(generation=1, epoch=1, number=1, step=1, position=3, pace=2.5)


def from_learner(data: bytes) -> list[tuple[Message, bytes | None]]:
    """One of each, with its payload."""
    generation: dict[str, Any] = {"generation": 1}
    tensors = (TensorInfo("w", (2, 3)),)
    return [
        (Join(learner="0", incarnation="i", number=1, tensors=tensors), None),
        (Initial(fragment=0, payload=describe(data), **generation), data),
        (Progress(step=1, odometer=2, losses=(0.5,), **generation), None),
        (contribution(data), data),
        (SnapshotPart(**asdict(contribution(data))), data),
        (
            Installed(
                1, 2, step=4, odometer=9, versions=((1, 2),), contents=(None,), kept_tokens=0
            ),
            None,
        ),
        (Contributed(epoch=1, round=1, fragment=0, times=1, **generation), b""),
        (Nothing(epoch=1, round=1, fragment=0, odometer=1, **generation), None),
        (Received(fragment=0, version=(1, 1), **generation), None),
        (
            Applied(
                step=1,
                fragment=0,
                version=(1, 1),
                odometer=1,
                steps=1,
                tokens=1,
                tokens_before=1,
                **generation,
            ),
            None,
        ),
        (Checkpointed(step=1, data_position=1, **generation), None),
        (Finish(step=1, odometer=1, **generation), None),
        (Attach(syncer=1, addresses=("tcp://a:1", "tcp://b:1"), most_bytes=9), None),
        (ClockTaken(step=2, clock=CLOCK, **generation), None),
        (Goodbye(reason="done", **generation), None),
        (Holding(deck=DECK, hand=DECK.first_hand(1), part=1, **generation), None),
        (FirstBatches(digest="d", **generation), None),
        (Remark(text="t", **generation), None),
        (ResultPart(offset=0, total=2, data=b"ab", **generation), None),
        (FilesPart(offset=0, total=2, data=b"PK", **generation), None),
        (DataSummary(steps=9, batches=3, trained=(1, 2), held_out=(3,), **generation), None),
        (FragmentWanted(fragment=1, **generation), None),
        (UnsavedBuffers(buffers=(("b", "(2,)", (7.0, 1.0, 2.0, 3.0, 4.0)),), **generation), None),
        (CutRecorded(cut="c1", step=1, odometer=2, **generation), None),
        (CutTaken(cut="c1", file="c1.ckpt", **generation), None),
        (Inner(optimizer="AdamW", **generation), None),
        (chunk(data), data),
        (StateReceived(transfer=1, chunks=1, **generation), None),
        (StateLoaded(transfer=1, step=4, **generation), None),
        (StateFailed(transfer=1, reason="shape", **generation), None),
    ]


def from_syncer(data: bytes) -> list[tuple[Message, bytes | None]]:
    """One of each, with its payload."""
    generation: dict[str, Any] = {"generation": 1}
    welcome = Welcome(
        learner="0",
        number=1,
        epoch=1,
        run_id="r",
        config={"learners": 2},
        fragments=(("w",),),
        averaged=(),
        fingerprint="abc",
        send_initial=True,
        clock=0,
        offset=0,
        next_round=1,
        merged_upto=(None,),
        data_slot=0,
        num_data_slots=2,
        start_step=0,
        peer_address="127.0.0.1",
        **generation,
    )
    return [
        (welcome, None),
        (Refused(number=1, reason="no"), None),
        (Rejoin(**generation), None),
        (SendInitial(fragments=(0, 2), **generation), None),
        (fragment(data), data),
        (Staged(**asdict(fragment(data)), order=2), data),
        (
            Freeze(1, epoch=1, order=2, first_round=3, merged_upto=(None,), bits=4, missing={0: 0}),
            None,
        ),
        (Pull(epoch=1, round=1, fragment=0, base=(1, 1), merged_upto=None, **generation), None),
        (Verdict(epoch=1, round=1, fragment=0, reason="late", **generation), None),
        (Closed(fragment=0, round=(1, 1), **generation), None),
        (FinishNow(reason="budget", **generation), None),
        (CLOCK, None),
        (Released(**generation), None),
        (RoomUpTo(round=3, **generation), None),
        (
            Lease(
                deck="d", number=1, hand=DECK.first_hand(0), dealt=[(0, 2)], epoch=1, **generation
            ),
            None,
        ),
        (DataVerdict(refusal="no", **generation), None),
        (SlotGiven(run_id="run", index=1, count=2, seed=0), None),
        (ResultWanted(offset=2, **generation), None),
        (FilesWanted(offset=0, **generation), None),
        (Stay(**generation), None),
        (Pong(ping=1, **generation), None),
        (TakeCut(cut="c1", **generation), None),
        (CutOver(cut="c1", complete=True, **generation), None),
        (DonateState(transfer=1, upto=8, **generation), None),
        (StateComing(**generation), None),
        (chunk(data), data),
        (StateOver(transfer=1, reason="no donor", **generation), None),
    ]


def chunk(data: bytes) -> StateChunk:
    payload = StatePayload(parts=(), num_bytes=len(data), digest=checksum(data))
    return StateChunk(generation=1, transfer=1, chunk=0, last=True, step=4, payload=payload)


def goodbye(reason: str = "done") -> Goodbye:
    return Goodbye(generation=1, reason=reason)


def dial(
    syncer: SyncerChannel, most_bytes: int = MOST_BYTES, kept: KeptPayloads | None = None
) -> LearnerChannel:
    rendezvous = Rendezvous("127.0.0.1", syncer.port, "")
    return LearnerChannel(rendezvous, most_bytes=most_bytes, kept=kept)


@contextmanager
def connected(most_bytes: int = MOST_BYTES) -> Iterator[tuple[SyncerChannel, LearnerChannel]]:
    """A syncer's channel and a learner's whose connections it has seen."""
    syncer = SyncerChannel("127.0.0.1")
    learner = None
    try:
        learner = dial(syncer, most_bytes)
        until(syncer, lambda _: all_bound(syncer, learner))
        syncer.trust(learner.session, most_bytes)
        yield syncer, learner
    finally:
        if learner is not None:
            learner.close()
        syncer.close()


def all_bound(syncer: SyncerChannel, learner: LearnerChannel) -> bool:
    state = syncer._sessions.get(learner.session)
    return state is not None and len(state.connections) == len(learner._sockets)


def until(
    channel: SyncerChannel | LearnerChannel, enough: Callable[[list[Any]], bool]
) -> list[Any]:
    """Polls until `enough(all events so far)`; fails after `BOUND_S`."""
    events: list[Any] = []
    deadline = time.monotonic() + BOUND_S
    while not enough(events):
        assert time.monotonic() < deadline, f"only {events}"
        events += channel.poll(0.05)
    return events


def count(kind: type, number: int) -> Callable[[list[Any]], bool]:
    return lambda events: sum(isinstance(event, kind) for event in events) >= number


def open_descriptors() -> int:
    return len(os.listdir("/dev/fd"))


def free_port() -> int:
    """A port of 127.0.0.1 where nobody listens."""
    return free_pair("127.0.0.1")


@contextmanager
def silent_port() -> Iterator[int]:
    """A port that accepts and says nothing."""
    with socket.create_server(("127.0.0.1", 0)) as silent:
        yield silent.getsockname()[1]
