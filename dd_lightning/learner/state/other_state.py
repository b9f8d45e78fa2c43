"""Handles the entries of a learner's `state_dict` that are in none of the run's fragments.

At the start these tensors count as constant. Small ones are copied from the first learner, and
large ones are compared with that learner's by digest. A tensor that changes or appears later is
reported with the uploads. If it is a parameter, it is then averaged. Otherwise each learner keeps
its own values, and the syncer stores those of one learner.
"""

from __future__ import annotations

import functools
import json
import logging
import re
import zlib
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence

import torch
from msgspec.structs import replace
from torch import Tensor

from dd_lightning.algorithm.fragments import canonical_name
from dd_lightning.errors import some_names
from dd_lightning.hub_models.pretrained import describe, find_pretrained
from dd_lightning.learner.errors import CannotTakePart
from dd_lightning.learner.shards import full_shape
from dd_lightning.learner.state.entries import is_plain
from dd_lightning.learner.state.watch import Watch
from dd_lightning.learner.values import GroupValues, ModelValues
from dd_lightning.protocol.config import AlgorithmConfig
from dd_lightning.protocol.messages import Extra
from dd_lightning.protocol.model.fates import (
    IN_MODULE,
    MOST_EXTRA_BYTES,
    SMALL_CONSTANT_BYTES,
    Fate,
    Why,
)
from dd_lightning.transport.extra import (
    can_average,
    dense_bytes,
    digest_of,
    digest_text,
    record_of,
    tensor_of,
    with_values,
)
from dd_lightning.transport.extra_state import record_of_state

log = logging.getLogger(__name__)

LOOK_EVERY = 32  # steps; before that after steps 1, 2, 4, 8 and 16
Snapshot = Callable[[], tuple[Extra, ...]]


class OtherState:
    """Tracks the tensors outside the fragments, and reports them to the syncer.

    Create it on rank 0 before the global weights are loaded. If the learner has several ranks, call
    every method except `after_step` inside `Group.section`.
    """

    def __init__(self, values: ModelValues, algorithm: AlgorithmConfig) -> None:
        self._values = values
        self._algorithm = algorithm
        self._entries = self._values.entries
        self._at_start = set(self._entries.by_name)
        in_layout = self._at_start.intersection(info.name for info in self._values.infos)
        self._covered = {name for name in in_layout if not self._is_local(name)}
        self._constants = sorted(self._at_start - (self._covered - self._values.constants))
        self._digests = {name: self._digest(name) for name in self._constants}
        self._copy_of = self._find_copies()
        self._watch: Watch | None = None
        self._changed: set[str] = set()
        self._changed_states: set[str] = set()  # of `get_extra_state`
        self._reported: list[list[Extra]] = [[] for _ in range(self._values.num_fragments)]
        self._awaited: dict[str, Extra] = {}  # the run's averages of tensors that may yet appear
        self._averages: dict[str, Tensor] = {}  # that came after the last step
        self._masks: dict[str, Tensor] = {}  # of pruned weights, as the run stores them
        self._left: set[str] = set()  # of the layout, at the last look
        self._steps = 0
        self._scans = 0  # of the module, when these had appeared or gone:
        self._appeared_or_gone: set[str] = set()
        self._first_states = [*map(self._extra_state, self._entries.extra_states)]

    # ------------------------------------------------------------------ the start

    def first_records(self, fragment: int) -> Snapshot:
        """Collect the records that are uploaded with a fragment's initial weights."""
        found = {
            record.name: record
            for record in self._at_first
            if self._fragment_of(record) == fragment
        }
        found |= {record.name: record for record in self._reported[fragment]}
        return self._snapshot(found.values(), MOST_EXTRA_BYTES // 2, SMALL_CONSTANT_BYTES)

    @functools.cached_property
    def _at_first(self) -> list[Extra]:
        found = [Extra(name, Fate.TIED, same_as=to) for name, to in self._entries.tied.items()]
        found += self._first_states
        for prefix, model in find_pretrained(self._entries.module).items():
            text = json.dumps(describe(model)).encode()
            if len(text) <= SMALL_CONSTANT_BYTES:
                name = f"{prefix}(description)"
                shape = (len(text),)
                found.append(Extra(name, Fate.DESCRIBED, "", "uint8", shape, text, same_as=prefix))
        inner = self._entries.module._modules.get("module")
        if inner is not None:
            names = dict(inner.named_parameters(remove_duplicate=False)).keys()
            buffers = dict(inner.named_buffers(remove_duplicate=False)).keys()
            members = {
                canonical_name(f"module.{name}").partition(".")[0] for name in names | buffers
            }
            text = json.dumps(sorted(members)).encode()
            found.append(Extra(IN_MODULE, Fate.DESCRIBED, "", "uint8", (len(text),), text))
        # a syncer that has lost its disk asks for them long after the start
        for name in sorted(self._entries.by_name.keys() & self._constants):
            if self._is_local(name):
                found.append(self._record(name, Fate.OWN, Why.SETTING))
            else:
                digest = digest_text(self._digests[name])
                found.append(replace(self._record(name, Fate.CONSTANT), digest=digest))
        averaged = self._values.without_outer_step
        for name in sorted(self._covered.difference(self._constants)):
            tensor = self._entries.find(name)
            if tensor is not None and name in averaged:
                found.append(self._record(name, Fate.AVERAGED))
            elif tensor is not None and tensor.dtype in (torch.float64, torch.complex128):
                is_trained = self._entries.by_name[name].is_parameter
                found.append(self._record(name, Fate.MERGED, Why.FLOAT64 if is_trained else ""))
            elif tensor is not None and tensor.is_complex():
                found.append(self._record(name, Fate.MERGED))
        return found

    def start(self, theirs: Mapping[str, Extra], has_own: bool) -> None:
        """Adopt the run's other state once the global weights are loaded, and start watching it.

        Args:
            theirs: the records that the syncer keeps.
            has_own: this learner goes on from its checkpoint, whose state it keeps.

        Raises:
            CannotTakePart: a constant differs that is too large to be sent.
        """
        self._covered = set(self._values.covered)
        self._constants = sorted(self._at_start - (self._covered - self._values.constants))
        self._digests |= {n: self._digest(n) for n in self._constants if n not in self._digests}
        came = self._values.came
        mine = {name for name in self._constants if name not in came and not self._is_local(name)}
        if has_own:
            taken = self._constants_of(theirs, mine & self._frozen_bases())
        else:
            taken = self._constants_of(theirs, mine) | self._state_of(theirs, mine)
        self._awaited = {
            name: record
            for name, record in theirs.items()
            if record.fate == Fate.AVERAGED and record.data is not None
            if not (has_own and self._fits(record))
        }
        taken |= self._due_averages()
        self._values.keep_as_run(list(theirs.values()))
        for name, why in self._values.left.items():
            if why == Why.SCHEDULE and self._values.passes_epochs:
                taken.pop(name, None)  # a peer's may be an epoch behind
            elif why in (Why.SCHEDULE, Why.QUEUE) and not has_own and name in theirs:
                taken |= {name: tensor_of(theirs[name])} if self._fits(theirs[name]) else {}
        self._values.write_named(taken)
        self._digests |= {name: self._digest(name) for name in taken.keys() & self._digests.keys()}
        self._watch = Watch(self._entries.find, self._digests)

    def _due_averages(self) -> dict[str, Tensor]:
        """Return, once, the run's values of tensors that have appeared, as a lazy layer's do.

        A late learner's untrained values would otherwise be averaged into the trained ones.
        """
        self._entries.refresh()
        due = [name for name, record in self._awaited.items() if self._fits(record)]
        records = map(self._awaited.pop, due)
        return {own.name: tensor_of(own) for own in records if not self._is_local(own.name)}

    def _frozen_bases(self) -> set[str]:
        """Return the names of the base models' parameters in models that have PEFT adapters.

        A learner's checkpoint may hold only the adapters, and lack these parameters.
        """
        return {
            name
            for prefix, model in find_pretrained(self._entries.module).items()
            if (adapters := getattr(model, "peft_config", None))
            for name, entry in self._entries.by_name.items()
            if entry.is_parameter and name.startswith(prefix)
            if adapters.keys().isdisjoint(name.split("."))
        }

    def _constants_of(self, theirs: Mapping[str, Extra], mine: set[str]) -> dict[str, Tensor]:
        taken = {}
        differing = []
        for name in sorted(mine.intersection(theirs)):
            record = theirs[name]
            if record.fate != Fate.CONSTANT or record.digest == digest_text(self._digests[name]):
                continue
            source = self._copy_of.get(name)
            if self._fits(record):
                taken[name] = tensor_of(record)
            elif source and record.digest == digest_text(self._digest(source)):
                taken[name] = self._values.whole_named(source)
            else:
                differing.append(name)
        if differing:
            raise CannotTakePart(
                f"this learner has other values than the run in frozen or constant tensors "
                f"({some_names(differing)}). They are too large to be sent, so it would train "
                "another model. Build them from the same seed (seed_everything) or checkpoint; if "
                "they may differ, name them in algorithm.local_tensors, a regular expression."
            )
        return taken

    def _state_of(self, theirs: Mapping[str, Extra], mine: set[str]) -> dict[str, Tensor]:
        """Choose what a new learner copies from another's state, such as a layer's flag that it is
        initialized. A submodule's state is copied whole or not at all."""
        own = [record for record in theirs.values() if record.fate == Fate.OWN]
        partial = {_owner(record.name) for record in own if not self._fits(record)}
        return {
            record.name: tensor_of(record)
            for record in own
            if record.name in mine and _owner(record.name) not in partial
        }

    def _find_copies(self) -> dict[str, str]:
        """Find frozen parameters that equal a trained one, as an EMA's do at the start."""
        frozen = {
            name: self._shape(name)
            for name in self._constants
            if self._entries.by_name[name].is_parameter
        }
        shapes = set(frozen.values())
        trained = {
            (self._shape(name), int(self._digest(name))): name
            for name, entry in self._entries.by_name.items()
            if entry.is_parameter and name not in frozen and self._shape(name) in shapes
        }
        keys = {name: (shape, int(self._digests[name])) for name, shape in frozen.items()}
        return {name: trained[key] for name, key in keys.items() if key in trained}

    # ------------------------------------------------------------------ training

    def after_step(self) -> None:
        """Check every few steps for tensors that have changed or appeared; see `_look`."""
        self._steps += 1
        is_due = self._steps % LOOK_EVERY == 0 or LOOK_EVERY % self._steps == 0
        if is_due or self._values.left.keys() != self._left:
            if self._awaited and not isinstance(self._values, GroupValues):  # outside a section
                self._values.write_named(self._due_averages())
            self._look()

    def snapshot(self, fragment: int) -> Snapshot:
        """Copy the records that are uploaded with a contribution to this fragment."""
        unstepped = self._values.unstepped_records(fragment)
        if not self._reported[fragment]:
            return lambda: unstepped
        now = (self._fate_now(record.name) for record in self._reported[fragment])
        found = [record for record in now if record]
        return self._snapshot([*found, *unstepped], MOST_EXTRA_BYTES, MOST_EXTRA_BYTES)

    def apply(self, theirs: Sequence[Extra], is_finished: bool) -> None:
        """Write the averaged tensors that arrived with a fragment into the module.

        If `is_finished`, keep them for `take_final_averages` instead.
        """
        averages = {
            record.name: tensor_of(record)
            for record in theirs
            if record.fate == Fate.AVERAGED
            and self._fits(record)
            and not self._is_local(record.name)
        }
        for record in theirs:
            if self._awaited.pop(record.name, None) and record.name not in averages:
                self._awaited[record.name] = record
        self._masks |= {
            record.name: tensor_of(record)
            for record in theirs
            if self._is_mask(record.name) and self._fits(record)
        }
        if is_finished:
            self._averages |= averages
        else:
            self._values.write_named(averages)

    def take_final_averages(self) -> None:
        """Write the averages that arrived after the last step into the module."""
        self._values.write_named(self._averages)

    def finish(self) -> None:
        """Compare the full digest of every tensor that still seems constant after the last step."""
        assert self._watch is not None  # it has started
        self._look()
        for name in filter(self._is_mask, self._entries.by_name.keys() - self._masks.keys()):
            self._masks[name] = self._values.whole_named(name).to("cpu", copy=True)
        unnoticed = {
            name
            for name, digest in self._watch.digests.items()
            if int(self._digest(name)) != int(digest)
        }
        if unnoticed:
            log.warning(
                "%s changed without being noticed before the end: only the last uploads have them",
                some_names(unnoticed),
            )
            self._watch.forget(unnoticed)
            self._look(unnoticed)

    def as_module_has(self, theta: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Return the global weights under the module's current names, without local tensors, and
        with the masks of pruned weights."""
        names = {self._entries.tied[name]: name for name in self._entries.renamed}
        fitting = {name: value for name, value in theta.items() if not self._has_left(name)}
        renamed = {names.get(name, name): value for name, value in fitting.items()}
        return renamed | self._averages | self._masks

    def _is_mask(self, name: str) -> bool:
        """Return whether the tensor is a mask of `torch.nn.utils.prune`."""
        original = name.removesuffix("_mask") + "_orig"
        has_original = original in self._entries.by_name or original in self._entries.tied
        return name.endswith("_mask") and has_original

    def _look(self, changed: Collection[str] = ()) -> None:
        """Record the tensors that have changed or appeared. Raises CannotTakePart for a trained
        parameter that cannot be merged."""
        assert self._watch is not None  # it has started
        self._entries.refresh()
        # Merges change the tensors that came, and `ModelValues` sees what else does.
        self._watch.forget(self._values.came.intersection(self._watch.digests))
        changed = self._watch.look().union(changed)
        self._changed |= changed
        self._values.began_to_change(changed)
        if self._scans != self._entries.scans:
            self._scans = self._entries.scans
            self._appeared_or_gone = self._entries.by_name.keys() ^ self._at_start
        self._changed |= self._left.difference(self._values.left)  # these are averaged again
        self._left = set(self._values.left)
        names = self._changed.union(self._appeared_or_gone, self._entries.renamed, self._left)
        first = {record.name: record for record in self._first_states}
        for name in self._entries.extra_states.keys() - self._changed_states:
            if self._extra_state(name) != first.get(name):
                self._changed_states.add(name)
        names |= self._changed_states
        self._reported = [[] for _ in self._reported]
        for record in filter(None, map(self._fate_now, sorted(names))):
            self._reported[self._fragment_of(record)].append(record)
        for reported in self._reported:
            self._require_room(reported)

    def _fate_now(self, name: str) -> Extra | None:
        """Decide how a tensor that has changed since the start is treated, and return its
        record."""
        if name in self._entries.extra_states:
            return self._extra_state(name)
        if name in self._entries.tied:
            why = Why.RENAMED if name in self._entries.renamed else ""
            return Extra(name, Fate.TIED, why, same_as=self._entries.tied[name])
        tensor = self._entries.find(name)
        if tensor is None:
            return Extra(name, Fate.GONE)
        left = self._has_left(name)
        if name in self._covered and not left:
            return self._record(name, Fate.AVERAGED, Why.CHANGES)
        if self._is_local(name):
            return self._record(name, Fate.OWN, Why.SETTING)
        why = left or (Why.NO_AVERAGE if name in self._at_start else Why.APPEARED)
        if self._entries.by_name[name].is_parameter and can_average(tensor.dtype):
            return self._record(name, Fate.AVERAGED, left or Why.APPEARED)
        is_counter = name.rpartition(".")[2] == "num_batches_tracked"
        return self._record(name, Fate.OWN, Why.COUNTER if is_counter else why)

    def _require_room(self, reported: Sequence[Extra]) -> None:
        sent = self._within(reported, MOST_EXTRA_BYTES, MOST_EXTRA_BYTES)
        lost = [
            record.name
            for record in reported
            if record.fate == Fate.AVERAGED
            and record.why != Why.CHANGES
            and record.name not in sent
            if self._tensor(record.name).requires_grad
        ]
        if lost:
            raise CannotTakePart(
                f"trained parameters ({some_names(lost)}) appeared or changed their shape after "
                f"this learner joined, or are sparse, and are too large to be merged then "
                f"({MOST_EXTRA_BYTES >> 20} MiB for each fragment). Create them before training "
                "begins, frozen if need be, and run a lazy module once; or name them in "
                "algorithm.local_tensors, and each learner keeps its own."
            )

    # ------------------------------------------------------------------ pieces

    def _snapshot(self, found: Collection[Extra], room: int, most_constant: int) -> Snapshot:
        """Start copying the tensors that `found` describes off the device.

        At most `room` bytes are copied, and no constant of more than `most_constant` bytes. The
        returned function waits for the copies, and returns all records with the copied values.
        """
        copies = self._values.read_named(self._within(found, room, most_constant))
        kept = tuple(_with_few_states(found))
        return lambda: tuple(
            with_values(record, copies[record.name]) if record.name in copies else record
            for record in kept
        )

    def _within(self, found: Iterable[Extra], room: int, most_constant: int) -> list[str]:
        """Choose the tensors whose values fit into `room`: averaged ones first, then the
        smallest."""
        wanted = [
            (record.fate != Fate.AVERAGED, dense_bytes(record), record.name, record.fate)
            for record in found
            if _may_carry_values(record)
            if record.sparse or is_plain(self._tensor(record.name))
        ]
        sent = []
        for _, size, name, fate in sorted(wanted):
            if size <= (min(room, most_constant) if fate == Fate.CONSTANT else room):
                room -= size
                sent.append(name)
        return sent

    def _fragment_of(self, record: Extra) -> int:
        """Return the index of the fragment with which this tensor's record is uploaded.

        All records of a submodule get the same fragment, so that the state that the syncer keeps
        for the submodule comes from a single learner.
        """
        return zlib.crc32(_owner(record.name).encode()) % len(self._reported)

    def _fits(self, record: Extra) -> bool:
        """Return whether the record's values can be written into the module's tensor of that name.

        The record must carry values, and the tensor must have the same shape and be dense or of
        layout `sparse_coo`.
        """
        tensor = self._entries.find(record.name)
        if record.data is None or tensor is None or full_shape(tensor) != record.shape:
            return False
        return is_plain(tensor) or tensor.layout == torch.sparse_coo

    def _has_left(self, name: str) -> str:
        """Return why a tensor is no longer merged as part of the layout, or "" if it still is."""
        return self._values.left.get(name, "")

    def _is_local(self, name: str) -> bool:
        pattern = self._algorithm.local_tensors
        is_buffer = not self._entries.by_name[name].is_parameter
        is_named = bool(pattern and re.search(pattern, name))
        return is_named or (is_buffer and not self._algorithm.buffers)

    def _record(self, name: str, fate: str, why: str = "") -> Extra:
        return record_of(name, fate, why, self._tensor(name), self._shape(name))

    def _extra_state(self, name: str) -> Extra:
        return record_of_state(name, self._entries.extra_states[name].get_extra_state())

    def _tensor(self, name: str) -> Tensor:
        tensor = self._entries.find(name)
        assert tensor is not None  # the caller has looked
        return tensor

    def _shape(self, name: str) -> tuple[int, ...]:
        return full_shape(self._tensor(name))

    def _digest(self, name: str) -> Tensor:
        return digest_of(self._values.whole_named(name))


def _may_carry_values(record: Extra) -> bool:
    """Return whether a record is of a tensor whose values travel in no fragment."""
    is_averaged_in_layout = record.fate == Fate.AVERAGED and record.why in ("", Why.CHANGES)
    is_sent_otherwise = is_averaged_in_layout or record.fate in (Fate.MERGED, Fate.DESCRIBED)
    return bool(record.dtype) and not is_sent_otherwise and record.why != Why.NO_TENSOR


def _with_few_states(records: Iterable[Extra]) -> Iterator[Extra]:
    """Yield the records, without the values of extra states beyond what a header has room for."""
    room = SMALL_CONSTANT_BYTES
    for record in records:
        is_state = record.why == Why.NO_TENSOR
        room -= len(record.data or b"") * is_state
        yield Extra(record.name, record.fate, record.why) if is_state and room < 0 else record


def _owner(name: str) -> str:
    return name.rpartition(".")[0]
