"""The versions of a fragment of Θ on their way to the learners: whole, or as small changes.

Under a codec that makes up for its rounding (`int8`, `int4`) learners hold Θ but for what rounding
has left out so far. The syncer sends how Θ differs from that, both ends add the same change in the
same way, and so hold the same bits; what rounding leaves out this time is part of the next change.
Under any other codec learners hold Θ itself, and get it whole.

Of older versions the syncer keeps only the changes: those that were sent, or else in 16 bits.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial

import msgspec
import torch
from torch import Tensor

from dd_lightning.algorithm.bundles import Bundle, Bundled, Flat, each_bundle
from dd_lightning.algorithm.codecs import Opened
from dd_lightning.algorithm.keyframes import KeyframeCodec
from dd_lightning.algorithm.sums import Joined, Source, as_source, pieces
from dd_lightning.protocol.actions import MAIN, ROUNDED, DownloadPlan, SendFragment
from dd_lightning.protocol.delivery.kept_versions import KEPT_VERSIONS
from dd_lightning.protocol.learner_core import NOTHING_HELD
from dd_lightning.protocol.messages import Extra, Fragment, Payload, Staged, Version
from dd_lightning.protocol.model.fates import Fate
from dd_lightning.transport.copies import Copies
from dd_lightning.transport.own_weights import without_bytes
from dd_lightning.transport.payload import (
    CHANGE,
    CHECKSUM,
    Encoded,
    PayloadCodec,
    PayloadError,
    Steps,
    described,
)

UNKNOWN_VERSION = "version"


class Earlier:
    """A tensor before some changes, the newest first; computed piece by piece."""

    def __init__(self, tensor: Tensor | Joined, changes: Sequence[Source]) -> None:
        self.shape, self.dtype = tensor.shape, tensor.dtype
        self._pieces, self._changes = pieces(tensor), changes

    def put(self, index: int, out: Tensor) -> None:
        out.copy_(self._pieces[index])
        change = torch.empty_like(out)
        for one in self._changes:
            one.put(index, change)
            out.sub_(change)


@dataclass(slots=True)
class Published:
    """The newest version of a fragment as learners hold it, and what is kept of older ones.

    Args:
        whole: its values.
        older: versions before it, oldest first, each with the change that followed.
        extra: the records of tensors outside the layout that came with this fragment, by name.
        copies: what learners with thin downlinks hold in its place.
        keyframed: the last version that a keyframe made. No changes lead across it.
        floor: as in `Fragment`.
        threads: that encode it.
    """

    codec: PayloadCodec
    fragment: int
    version: Version
    whole: Encoded
    older: tuple[tuple[Version, Encoded], ...] = ()
    extra: Mapping[str, Extra] = field(default_factory=dict)
    copies: Copies = field(default_factory=Copies)
    keyframed: Version = NOTHING_HELD
    floor: int = 0
    threads: int = 1
    _rounded: Encoded | None = field(default=None, init=False)  # once a learner has needed it

    @property
    def values(self) -> Flat:
        """By name."""
        return self.codec.tensors(self.whole)

    def next(
        self,
        version: Version,
        theta: Mapping[str, Tensor],
        keep: int,
        steps: Steps | None = None,
        threads: int = 1,
        plan: DownloadPlan | None = None,
    ) -> Published:
        """The version that `theta` makes.

        Args:
            keep: how many older ones are kept at most.
            steps: that `theta` is still to make. Each piece is encoded as soon as it has moved.
            plan: the coarse copies to make and to keep.
        """
        plan = plan or DownloadPlan()
        made = replace(
            self, version=version, older=(), copies=Copies(), floor=plan.floor, threads=threads
        )
        skips_versions = version[1] > self.version[1] + 1  # as a commit may
        if skips_versions or not (keep or self.codec.makes_up):
            made.whole = self.codec.exact(self.whole, theta, steps, threads)
            return made
        follows, whole = self.codec.change(self.whole, theta, steps, threads)
        worthwhile = whole.data.nbytes // max(1, follows.data.nbytes)
        keep = min(keep, max(worthwhile, KEPT_VERSIONS - 1))
        older = (*self.older, (self.version, follows))
        made.whole, made.older = whole, older[max(0, len(older) - keep) :]
        if plan.traced:
            (change,) = self.codec.open_changes(self.fragment, follows.payload, follows.data)
            parts = each_bundle(change)
            moved = {
                key: part.greatest_magnitudes for key, part in parts if isinstance(part, Opened)
            }
            made.copies = self.copies.next(
                self.codec, plan, version[1], self.whole, whole, moved, threads
            )
            if (version[1], MAIN) in made.copies.values:
                made.whole, made.keyframed = made.copy(MAIN), version
        return made

    def copy(self, name: str) -> Encoded:
        """The coarse copy with that name as it travels whole; without such a one, the main copy."""
        if name == ROUNDED:
            self._rounded = self._rounded or self.codec.rounded(self.whole, self.threads)
            return self._rounded
        return self.copies.values.get((self.version[1], name), self.whole)

    def forget(self, before: Version) -> None:
        """Keep nothing of the versions before that one; from any thread."""
        self.older = tuple(one for one in self.older if one[0] >= before)

    def at(self, version: Version) -> Mapping[str, Tensor | Source] | None:
        """The parameters of a version; None where it is not kept, or too old to build on.

        Changes are taken back piece by piece where a value is needed, the newest first. The last
        bit may differ from what the version had; of changes in 16 bits and of keyframes, their
        rounding.
        """
        if version == self.version:
            return self.values
        kept = self._since(version)
        if not 0 < len(kept) < KEPT_VERSIONS:
            return None
        changes = [
            self.codec.open_changes(self.fragment, one.payload, one.data)[0]
            for one in reversed(kept)
        ]
        values = self.values
        shapes = min((change.shapes for change in changes), key=len)  # some were frozen then

        def make(bundle: Bundle) -> Earlier:
            return Earlier(values.make(bundle), [as_source(one.make(bundle)) for one in changes])

        return Bundled(shapes, [], make)

    def message(self, action: SendFragment) -> tuple[Fragment, Encoded]:
        """What to send to a learner that has received the version `action.since`: all changes from
        there on; or the fragment whole, where they are not kept. Of the extra records it gets all
        at first, and later the averages and the masks of pruned weights, for `load_global`."""
        extra = tuple(
            one
            for one in self.extra.values()
            if action.since in (None, NOTHING_HELD)
            or (one.data and one.fate == Fate.AVERAGED)
            or (one.data and one.fate == Fate.OWN and one.name.endswith("_mask"))
        )
        if (action.copy or self.keyframed == self.version) and action.since != self.version:
            is_source = action.since is not None and action.since[0] == self.version[0]
            changes = self.copies.changes.get(action.copy) if is_source else None
        else:
            changes = self._changes(action.since) if self.codec.makes_up else None
        whole = self.copy(action.copy)
        sent = whole if changes is None else changes
        make = partial(Staged, order=action.order) if action.order else Fragment
        message = make(
            generation=action.generation,
            fragment=action.fragment,
            version=action.version,
            round=action.round,
            merged_upto=action.merged_upto,
            payload=msgspec.structs.replace(sent.payload, extra=extra),
            since=None if changes is None else action.since,
            makes="" if changes is None else whole.payload.digest,
            coarse=bool(action.copy),
            keep=action.keep,
            contents=action.contents,
            floor=self.floor,
        )
        return without_bytes(message) if action.is_held else (message, sent)

    def _since(self, version: Version | None) -> list[Encoded]:
        """What is kept of that version and those after it; nothing if it is not kept."""
        older = self.older  # once: another thread may `forget`
        versions = [kept for kept, _ in older]
        start = versions.index(version) if version in versions else len(versions)
        return [encoded for _, encoded in older[start:]]

    def _changes(self, version: Version | None) -> Encoded | None:
        if version == self.version:
            return Encoded(NO_CHANGE, memoryview(b""))
        if version is None or version < self.keyframed:
            return None
        changes = self._since(version)
        # the parts differ once somebody trains what was frozen
        if len({(one.payload.parts, one.payload.unfrozen) for one in changes}) != 1:
            return None
        if len(changes) == 1:
            return changes[0]
        one, data = changes[0].payload, b"".join(change.data for change in changes)
        return described(one.codec, one.kind, one.parts, data, unfrozen=one.unfrozen)


NO_CHANGE = Payload(codec="none", kind=CHANGE, parts=(), num_bytes=0, digest="")


class ReceivedVersions:
    """A learner's end: what it received last of each fragment, to which changes are added."""

    def __init__(self) -> None:
        self._held: dict[int, tuple[Version, Encoded]] = {}

    def take(
        self, codec: PayloadCodec, message: Fragment, data: memoryview | None
    ) -> Mapping[str, Tensor]:
        """The fragment's values, by name.

        Raises:
            PayloadError: the payload is none, or the change of a version that was never here.
        """
        if not codec.makes_up:
            return codec.decode(message.fragment, message.payload, data, whole=True)
        if message.since is None:
            found = codec.downloaded(message.fragment, message.payload, data)
        else:
            found = self._changed(codec, message, data)
        held = self._held.get(message.fragment)
        if held is None or held[0] < message.version:  # else it came late, and is not the newest
            self._held[message.fragment] = (message.version, found)
        return codec.tensors(found)

    def _changed(self, codec: PayloadCodec, message: Fragment, data: memoryview | None) -> Encoded:
        version, found = self._held.pop(message.fragment, (None, None))
        since = message.since
        if found is None or since is None or not since <= version <= message.version:
            detail = f"a change from {since} to {message.version}, {version} is held"
            raise PayloadError(UNKNOWN_VERSION, detail)
        if version < message.version:  # it may have come further than the syncer has heard
            count, known = message.version[1] - since[1], version[1] - since[1]
            if message.coarse or message.payload.codec == KeyframeCodec.name:
                count, known = 1, 0
            found = codec.changed(
                message.fragment, found, message.payload, data, count=count, known=known
            )
        if found.payload.digest != message.makes:
            raise PayloadError(CHECKSUM, f"the change makes {found.payload.digest}")
        return found
