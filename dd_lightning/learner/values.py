"""The tensors of a module that travel: reading them, and writing Θ into them in place.

A learner of one process has them whole. In a group every rank's copy, or its shards, change with
rank 0's, and no rank with shards ever holds more than one fragment in full.

On an accelerator all that a step boundary does is asked of the device, and no value of it is waited
for (`transfers.py`).
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import math
import re
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence

import msgspec
import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from dd_lightning.algorithm import MuonWithAdamW, head_names
from dd_lightning.algorithm.codecs import dtype_name
from dd_lightning.algorithm.fragments import canonical_name, embedding_names, split_name
from dd_lightning.algorithm.owners import connect_owners
from dd_lightning.errors import SettingError, some_names
from dd_lightning.learner.checks.undone import UndoCheck
from dd_lightning.learner.group import Group, Op, Order
from dd_lightning.learner.shards import (
    Units,
    full_shape,
    gather,
    is_encoded,
    is_sharded,
    mark,
    on_every_rank,
    scatter,
)
from dd_lightning.learner.state.entries import Entries, is_plain, stepped_by
from dd_lightning.learner.state.located import Located, Locator, in_place
from dd_lightning.learner.state.masters import MasterCopies
from dd_lightning.learner.state.sample import rounded_sample, sample_of, spread
from dd_lightning.learner.state.set_by_script import SetByScript
from dd_lightning.learner.transfers import (
    CPU,
    Accelerator,
    Copies,
    Late,
    Packed,
    Packing,
    Staging,
    accelerator_of,
    copy_into,
    in_pieces,
)
from dd_lightning.protocol.header_bytes import checksum
from dd_lightning.protocol.messages import Extra, TensorInfo
from dd_lightning.protocol.model.fates import Why
from dd_lightning.transport.extra import as_real

_FLOATS = (torch.float32, torch.float64, torch.float16, torch.bfloat16)
_NOW = "+"  # before a name: the module's tensor as it is now, whatever the layout says of it
_QUEUE_NAME = re.compile(r"queue[^.]*$|[._]bank$|^bank$")
_LEAST_QUEUE = 16  # rows
_SHIFTED, _SCATTERED = -2, -1  # answers of `_how_changed`
_GROWTHS = 2  # of a block of new rows, after which its buffer counts as a queue
_DIGESTED = 16  # parameters


class ModelValues:
    """The tensors of a learner of one process: what `LearnerCore` reads and writes.

    Parameters, tied ones once under their first name; persistent finite float buffers, which are
    read only once they differ from what they were at the start. Parameters that were frozen when
    the run began are read from the moment on that this learner trains or changes them. All are
    found by name, so the module may replace them. Complex ones count as pairs of real numbers.

    Args:
        optimizers: a parameter that none of them trains, as an `AveragedModel`'s, is announced as
            frozen: it travels, but gets no outer step.

    Attributes:
        left: tensors of the layout that are no longer merged there, with the reason.
        came: names of the tensors that the syncer has sent, whole or in part.
        passes_epochs: the loop runs the hooks of missed epochs, which bring its schedules along.

    Raises:
        ValueError: no trainable parameter, or one of a dtype that cannot travel.
    """

    def __init__(self, module: nn.Module, optimizers: Sequence[Optimizer] = ()) -> None:
        self.entries = Entries(module)
        self.left: dict[str, str] = {}
        self._tensors: dict[str, Tensor] = {}  # parameters, as they were found last
        self._stand_ins: dict[str, Tensor] = {}  # for tensors that no longer fit the layout
        self._frozen: set[str] = set()  # when the run began, and never trained here
        self._at_first_frozen: set[str] = set()  # whole tensors, of the whole layout
        self.came: set[str] = set()
        self._came: set[str] = set()  # the same, by the names of their parts
        self._fragments: tuple[tuple[str, ...], ...] = ()
        # By fragment: the names that came last, and those of them that it has, in order.
        self._arrived: dict[int, tuple[list[str], list[str]]] = {}
        self._original: dict[str, Tensor] = {}  # buffers that have not changed yet
        self._changed: dict[str, Late] = {}  # whether they have, where it was asked
        self._blocks: dict[str, list[int]] = {}  # new rows at each look, of what may be queues
        self.passes_epochs = False
        self.set_by_script = SetByScript()
        self._as_written: dict[str, Tensor] = {}  # samples of frozen parameters that have come
        self._moved: dict[str, Late] = {}  # whether they differ from that, where it was asked
        self._by_size: dict[tuple[str, ...], list[str]] = {}  # of the first merges
        self._has_looked = False
        self._rebases = False  # the last apply has needed its snapshot on the device
        self._always_averaged: Callable[[str], bool] = lambda name: False
        self._masters, self._undo = MasterCopies((), ()), UndoCheck((), self._held, 0)
        kinds = dict.fromkeys(head_names(module), "head")
        kinds |= dict.fromkeys(embedding_names(module), "embedding")
        if stepped := {id(one) for one in stepped_by(optimizers, module)}:
            named = module.named_parameters()
            idle = (name for name, one in named if one.requires_grad and id(one) not in stepped)
            kinds |= dict.fromkeys(map(canonical_name, idle), "frozen")
        self.infos = (*self._parameters(kinds), *self._buffers(module))
        devices = {tensor.device for tensor in self._tensors.values()}
        self._device = next((one for one in devices if one.type != "cpu"), torch.device("cpu"))
        self._locate = Locator(self.entries, self._whole, self._device)
        self._accelerator = accelerator_of(self._device)
        self.staging = Staging(self._accelerator)
        self._piece_size: int | None = None  # elements that move at a time where they do not
        self.buffers = frozenset(self._original)
        self._shapes = {info.name: info.shape for info in self.infos}

    @property
    def gpu_memory_gb(self) -> float | None:
        """The memory of the module's GPU as its maker names it, such as 80; None on a CPU."""
        memory = self._accelerator and self._accelerator.memory
        return float(math.ceil(memory / 2**30)) if memory else None

    def _parameters(self, kinds: Mapping[str, str]) -> list[TensorInfo]:
        infos = []
        for name, entry in self.entries.by_name.items():
            parameter = entry.tensor
            is_frozen = not parameter.requires_grad
            is_float = parameter.dtype in _FLOATS
            if not entry.is_parameter or not is_plain(parameter) or (is_frozen and not is_float):
                continue
            if not is_float and (is_sharded(parameter) or as_real(parameter).dtype not in _FLOATS):
                raise SettingError(
                    f"parameter {name} is {parameter.dtype}; allowed: float32, float64, float16, "
                    "bfloat16, and complex ones that are not sharded. Convert it, or freeze it."
                )
            self._tensors[name], self._stand_ins[name] = parameter, parameter.detach()
            kind = kinds.get(name, "parameter")
            if is_frozen:
                kind = "frozen"
                self._frozen.add(name)
            infos.append(TensorInfo(name, full_shape(as_real(parameter)), kind))
        if len(infos) == len(self._frozen) and self.entries.lazy:
            raise SettingError(
                f"the module's parameters ({some_names(self.entries.lazy)}) are lazy and have no "
                "shape yet; run one batch through it before training begins."
            )
        if len(infos) == len(self._frozen):
            raise SettingError(
                "the module has no trainable parameter; unfreeze what is to be trained."
            )
        return infos

    def _buffers(self, module: nn.Module) -> list[TensorInfo]:
        infos = []
        for prefix, child in module.named_modules():
            first = next(
                (
                    canonical_name(f"{prefix}.{name}" if prefix else name)
                    for name, parameter in child.named_parameters(recurse=False)
                    if parameter.requires_grad
                ),
                "",
            )
            for local_name, buffer in child.named_buffers(recurse=False):
                name = canonical_name(f"{prefix}.{local_name}" if prefix else local_name)
                is_dense = name in self.entries.by_name and is_plain(buffer)
                if not is_dense or buffer.dtype not in _FLOATS or not bool(buffer.isfinite().all()):
                    continue
                self._original[name] = self._stand_ins[name] = buffer.detach().clone()
                module_name = first if first in self._tensors else ""
                infos.append(TensorInfo(name, tuple(buffer.shape), "buffer", module_name))
        return infos

    @property
    def unfrozen(self) -> list[str]:
        """Parameters that this learner trains now, and did not when it joined."""
        return [
            info.name
            for info in self.infos
            if info.kind == "frozen" and self._tensors[info.name].requires_grad
        ]

    @property
    def main_dtype(self) -> str:
        """Dtype of most parameters' elements, as a join states it."""
        counts: Counter[torch.dtype] = Counter()
        for name, tensor in self._tensors.items():
            if name not in self._frozen:
                counts[as_real(tensor).dtype] += math.prod(full_shape(tensor))
        return dtype_name(counts.most_common(1)[0][0])

    def sample_digest(self) -> str:
        """Return a checksum of a few elements of this rank's trained parameters."""
        names = spread(sorted(self._tensors.keys() - self._at_first_frozen), _DIGESTED)
        return checksum(str([rounded_sample(self._held(name)).tolist() for name in names]).encode())

    def place(
        self,
        fragments: Sequence[Sequence[str]],
        frozen: Collection[str] = (),
        buffers: Sequence[TensorInfo] = (),
        always_averaged: Callable[[str], bool] = lambda name: False,
    ) -> None:
        """Take the run's fragments, lists of names, and what was frozen when it began.

        Args:
            buffers: of the run, which this module lacks or has in another shape.
            always_averaged: whether a buffer of this name is never taken for a queue.
        """
        self._fragments = tuple(tuple(sorted(names)) for names in fragments)
        self._arrived.clear()
        self._frozen, self._always_averaged = set(frozen), always_averaged
        self._at_first_frozen = {split_name(name)[0] for name in frozen}
        for info in buffers:
            self._shapes[info.name] = info.shape
            self._stand_ins[info.name] = torch.zeros(info.shape, dtype=torch.float32)
            self.left[info.name] = Why.RESHAPED
        self.buffers |= {info.name for info in buffers}
        placed = self.covered.difference(self.left)
        self._original = {name: one for name, one in self._original.items() if name in placed}
        self._locate.keep(fragments)
        if self._accelerator is not None and fragments:
            self._plan_copies(self._accelerator)

    def _plan_copies(self, accelerator: Accelerator) -> None:
        """By what travels from the start; a frozen base model does not count."""
        moving = [[n for n in names if n not in self._frozen] for names in self._fragments]
        packings = [self._locate(names).packing for names in moving]
        largest = max(sum(packing.sizes.values()) for packing in packings)
        model = sum(math.prod(info.shape) for info in self.infos)
        self._piece_size = accelerator.piece_size(largest, model)
        if self._piece_size is None:
            accelerator.reserve(max(packing.num_bytes for packing in packings))
        self.staging.is_on = self._piece_size is None

    def _pieces(self, names: Sequence[str]) -> list[list[str]]:
        """As many at a time as may be on the device."""
        if self._piece_size is None:
            return [list(names)]
        return in_pieces(self._locate(names).packing.sizes, self._piece_size)

    @property
    def num_fragments(self) -> int:
        """That this syncer has."""
        return len(self._fragments)

    def changed_by_script(self, names: Collection[str]) -> list[str]:
        """Return those of these parameters that no optimizer changes, such as a target network's.

        The next step would not repeat such a change, so a merge must not overwrite it.
        """
        found = self.set_by_script.among(names)
        if self._at_first_frozen:
            moving = (name for name in names if name not in self._frozen)
            frozen = (name for name in moving if split_name(name)[0] in self._at_first_frozen)
            found += [name for name in frozen if not self._held(name).requires_grad]
        return found

    def unstepped_records(self, fragment: int) -> tuple[Extra, ...]:
        """Return the records that exempt parameters in a fragment's next upload from the outer
        step."""
        return self.set_by_script.records(self._fragments[fragment])

    @property
    def covered(self) -> set[str]:
        """Names of the tensors that are in its fragments, whole or in part."""
        return {split_name(name)[0] for names in self._fragments for name in names}

    @property
    def constants(self) -> set[str]:
        """Parameters of the whole layout that are frozen, and have not changed here."""
        return {split_name(name)[0] for name in self._frozen if not self._held(name).requires_grad}

    @property
    def without_outer_step(self) -> set[str]:
        """Parameters that the run counts as frozen, although they require a gradient here."""
        return {name for name in self._at_first_frozen if self._held(name).requires_grad}

    def began_to_change(self, names: Collection[str]) -> None:
        """These travel from now on, if they are frozen parameters of the layout."""
        if names:
            self._frozen = {name for name in self._frozen if split_name(name)[0] not in names}
            for name in self._tensors.keys() & names:
                self._held(name)  # one that no longer fits has left then

    def prepare(self, optimizers: Sequence[Optimizer]) -> None:
        """The user's hooks are done, and the global weights are about to be loaded."""
        self._locate.keep(self._fragments)  # the module may have moved
        self.use_optimizers(optimizers)
        self.take_buffers_as_they_are()

    def use_optimizers(self, optimizers: Sequence[Optimizer]) -> None:
        """Let merges reach the master weights of these optimizers."""
        self.entries.refresh()  # or the parameters of a new submodule would pass for master weights
        own = [entry.tensor for entry in self.entries.by_name.values() if entry.is_parameter]
        trained = sum(one.requires_grad for one in own)
        self._masters = MasterCopies(optimizers, own)
        self._undo = UndoCheck(optimizers if self._fragments else (), self._held, trained)

    def take_buffers_as_they_are(self) -> None:
        """Before the first step: a buffer has changed once it differs from what it is now."""
        for name in list(self._original):
            buffer = self._held(name)
            if self._may_travel(name):
                self._original[name] = self._stand_ins[name] = buffer.detach().clone()

    def after_step(self) -> None:
        """Whether buffers have changed is asked after the first step: so it is known when the first
        fragments leave, and a queue is not full yet. Raises MergesAreUndone."""
        if self._accelerator is not None:
            self._accelerator.release()
        self._masters.look()
        self._undo.after_step()
        for name in list(self._changed | self._blocks if self._has_looked else self._original):
            self._settle(name)
        self._has_looked = True

    def dtypes(self, names: Collection[str]) -> list[torch.dtype]:
        """Dtypes in which the module holds these tensors."""
        return self._locate.dtypes(list(names))

    def read(self, fragment: int) -> Mapping[str, Tensor]:
        """Copies in host memory: parameters that are trained, and the buffers that have changed."""
        names = self._moving(fragment)
        if self._accelerator is None or self._piece_size:
            return self._waited_for(names)
        snapshot = self._accelerator.download(self._copied(names), is_brief=True)
        if self._rebases:
            self.staging.expect(snapshot)
        return snapshot

    def read_whole(self, fragment: int) -> Mapping[str, Tensor]:
        """As `read`, with every buffer (version 0 of a run). While nobody trains."""
        names = [n for n in self._fragments[fragment] if n in self._came or self._trains(n)]
        return self._waited_for(names)

    def read_like(self, fragment: int, tensors: Collection[str]) -> Mapping[str, Tensor]:
        """Copies of those that are named. While nobody trains."""
        names = [name for name in self._fragments[fragment] if name in tensors]
        return self._waited_for(names)

    def own(self, fragment: int) -> Mapping[str, Tensor]:
        """What `read` copies, where it is: to compute with before the next write."""
        names = self._moving(fragment)
        if self._piece_size:
            return self._waited_for(names)
        located = self._locate(names)
        if located.sharded:
            return self._copied(names)
        if located.flats is None:
            return {n: own.detach() for n, own in zip(located.names, located.tensors, strict=True)}
        return dict(zip(located.names, located.tensors, strict=True))

    def read_named(self, names: Collection[str]) -> Mapping[str, Tensor]:
        """As `read`, of any of the module's tensors; sparse ones are made dense."""
        if not names:
            return {}
        return _Named(self._to_host(self._copied([_NOW + name for name in names])))

    def whole_named(self, name: str) -> Tensor:
        """Any of the module's tensors on its device: in place, unless it is in shards."""
        tensor = self._held(_NOW + name)
        return self._copied([_NOW + name])[_NOW + name] if is_sharded(tensor) else tensor

    @torch.no_grad()
    def write_named(self, tensors: Mapping[str, Tensor]) -> None:
        """Copy into any of the module's tensors."""
        if tensors:
            near = self._on_device({_NOW + name: tensor for name, tensor in tensors.items()})
            self._write(sorted(near), near)

    def near(self, tensors: Mapping[str, Tensor]) -> Mapping[str, Tensor]:
        """These tensors on the module's device; in host memory where fragments move in pieces."""
        self._rebases = isinstance(tensors, Copies) and tensors.is_brief
        return tensors if self._piece_size else self._on_device(tensors)

    def _on_device(self, tensors: Mapping[str, Tensor]) -> Mapping[str, Tensor]:
        return tensors if self._accelerator is None else self._accelerator.near(tensors)

    def kept(self, tensors: Mapping[str, Tensor]) -> Mapping[str, Tensor]:
        """What was computed with `own` and `near`, in host memory. Nobody changes it."""
        if self._accelerator is None or self._piece_size:
            return tensors
        return self._to_host(Packed.of(tensors, self._device))

    @torch.no_grad()
    def _copied(self, names: Sequence[str]) -> Packed:
        """One after the other in memory, by name, so that they can be sent without another copy."""
        located = self._locate(names)
        if located.flats is not None:
            return Packed.joined(located.packing, located.flats, self._device)
        packed = Packed.empty(located.packing, self._device)
        self._copy_out(located, packed)
        return packed

    def _copy_out(self, located: Located, packed: Packed) -> None:
        plain = _unsharded(located)
        dense = [own if own.layout == torch.strided else own.to_dense() for own in plain.values()]
        copy_into([packed[name] for name in plain], dense)

    def _to_host(self, packed: Packed) -> Mapping[str, Tensor]:
        return packed if self._accelerator is None else self._accelerator.download(packed)

    def _waited_for(self, names: Sequence[str]) -> Packed:
        if self._accelerator is None:
            return self._copied(names)
        host = Packed.empty(self._locate(names).packing, CPU)
        for piece in self._pieces(names):
            for name, tensor in self._copied(piece).items():
                host[name].copy_(tensor)
        return host

    @torch.no_grad()
    def write(self, fragment: int, tensors: Mapping[str, Tensor]) -> None:
        """Copy into place, so that whatever shares the storage stays shared."""
        for names in self._pieces(self._arriving(fragment, tensors)):
            given = {name: tensors[name] for name in names} if self._piece_size else tensors
            self._write_merged(names, self._on_device(given))
        if self._accelerator is not None:
            self._accelerator.brought = None

    def _write_merged(self, names: list[str], near: Mapping[str, Tensor]) -> None:
        kept = {}
        for name in filter(self._original.__contains__, names):
            # where no learner has reported a change yet, one that was made here since is kept
            own = self._tensor(name)
            came = near[name].to(own.device, non_blocking=True)
            kept[name] = torch.where(came == self._original[name].to(came.dtype), own, came)
        near = {**near, **kept} if kept else near
        self._write(names, near)
        for name in self._frozen.intersection(names):
            self._as_written[self._sampled(name)] = self._sample(name).clone()

    def _write(self, names: list[str], near: Mapping[str, Tensor]) -> None:
        with self._lasting(names):
            self._copy_in(self._locate(names), near)

    @contextlib.contextmanager
    def _lasting(self, names: Sequence[str]) -> Iterator[None]:
        """What the block writes into these tensors reaches the optimizers' master copies too."""
        # Usually neither of the two needs the tensors, so they are looked up only on demand.
        parameters = functools.partial(self._largest_first, tuple(names))
        with self._masters.moving(map(self._held, _wholes(names))), self._undo.merging(parameters):
            yield

    def _largest_first(self, names: tuple[str, ...]) -> list[str]:
        """Return the parameters of the layout that these names are, or have rows of."""
        if names not in self._by_size:
            found = (name for name in _wholes(names) if name in self._tensors)
            self._by_size[names] = sorted(found, key=lambda name: -self._held(name).numel())
        return [name for name in self._by_size[names] if name not in self.left]

    def _copy_in(self, located: Located, values: Mapping[str, Tensor]) -> None:
        """Write those of the tensors that are not in shards."""
        packing = located.packing
        if located.flats is not None and packing.describes(values):
            sizes = list(packing.sizes.values())
            torch.split_with_sizes_copy(values.vector, sizes, out=located.flats)
            return
        dense = _unsharded(located)
        for name, own in list(dense.items()) if located.flats is None else ():
            if own.is_sparse:
                dense.pop(name).copy_(values[name].to(own.device).to_sparse(own.sparse_dim()))
        copy_into(list(dense.values()), [values[name] for name in dense])

    def _arriving(self, fragment: int, tensors: Mapping[str, Tensor]) -> list[str]:
        """Their names in order, without the buffers that this learner keeps for itself."""
        names = list(tensors)
        if names != self._arrived.get(fragment, ([], []))[0]:
            self._came.update(names)
            self.came.update(_wholes(names))
            self._arrived[fragment] = names, [n for n in self._fragments[fragment] if n in tensors]
        _, names = self._arrived.get(fragment, ([], []))
        return [name for name in names if name not in self.buffers or self._is_merged(name)]

    def _tensor(self, name: str) -> Tensor:
        """In place; not of a sharded parameter, whose rows lie on several ranks."""
        return in_place(name, self._whole(name))

    def _whole(self, name: str) -> Tensor:
        """What it is, or has rows of."""
        return self._held(name) if name[0] == _NOW else as_real(self._held(name))

    def _held(self, name: str) -> Tensor:
        """The module's tensor that has this name now. One of the layout that is gone, or has
        another shape, has `left`; what it was before keeps its place there."""
        whole, _ = split_name(name)
        tensor = self.entries.find(whole.removeprefix(_NOW))
        if name[0] == _NOW:
            if tensor is None:
                raise RuntimeError(f"this rank lacks {whole.removeprefix(_NOW)}, which rank 0 has")
            return tensor
        if tensor is not None and self.entries.by_name[whole].is_pinned:
            return tensor
        if tensor is None or tuple(as_real(tensor).shape) != self._shapes[whole]:
            self.left.setdefault(whole, Why.RESHAPED)
        if self.left.get(whole) == Why.RESHAPED or tensor is None:
            self._original.pop(whole, None)
            return self._stand_ins[whole]
        if whole in self._tensors:
            self._tensors[whole], self._stand_ins[whole] = tensor, tensor.detach()
        return tensor

    def _trains(self, name: str) -> bool:
        if name not in self._frozen:
            return True
        is_trained = self._tensors[split_name(name)[0]].requires_grad
        if is_trained or (name in self._came and self._has_moved(name)):
            self._frozen.discard(name)
        return name not in self._frozen

    def _has_moved(self, name: str) -> bool:
        """Whether a frozen parameter has changed here since a merge was written into it."""
        asked = self._moved.pop(name, None)
        if asked is None:
            before, now = self._as_written[self._sampled(name)], self._sample(name)
            if before.shape != now.shape:  # FSDP has it whole just now
                return False
            asked = Late((before != now).any())
        if not asked.has_come:
            self._moved[name] = asked
        return asked.has_come and bool(asked.value)

    def _sampled(self, name: str) -> str:
        """Rows of a sharded parameter lie on several ranks: the sample is of this rank's shard."""
        return split_name(name)[0] if is_sharded(self._whole(name)) else name

    def _sample(self, name: str) -> Tensor:
        return sample_of(self._tensor(self._sampled(name)))

    def _moving(self, fragment: int) -> list[str]:
        frozen, buffers = self._frozen, self.buffers
        return [
            name
            for name in self._fragments[fragment]
            if not (name in frozen or name in buffers) or self._moves(name)
        ]

    def _moves(self, name: str) -> bool:
        if name not in self.buffers:
            return self._trains(name)  # else it comes from those who do
        if name in self._original and name not in self._blocks:
            self._settle(name)
        return name not in self._original and self._is_merged(name)

    def _is_merged(self, buffer: str) -> bool:
        self._held(buffer)  # it may turn out to have left
        return buffer not in self.left

    def _may_travel(self, buffer: str) -> bool:
        """Return whether it is merged, or will be as soon as a step changes it."""
        return self._is_merged(buffer) or self.left[buffer] == Why.SCHEDULE

    def _settle(self, name: str) -> None:
        """Ask whether a buffer has changed, and take the answer if it has come."""
        asked = self._changed.pop(name, None)
        counts = self._blocks.pop(name, [])
        if not self._may_travel(name):
            return
        asked = asked or Late(_how_changed(self._original[name], self._tensor(name)))
        if not asked.has_come:
            self._changed[name] = asked  # it travels the next time
            self._blocks |= {name: counts} if counts else {}
        elif how := asked.value:
            self.left.pop(name, None)  # it is no schedule
            is_queue = _is_queue(name, [*counts, how]) if not self._always_averaged(name) else False
            if is_queue is None:
                self._blocks[name] = [*counts, how]
                return
            del self._original[name]
            if is_queue:
                self.left[name] = Why.QUEUE

    def keep_schedules(self, names: Collection[str]) -> None:
        """Hooks between epochs have changed these buffers. They stay here until a step does."""
        for name in self.entries.by_name.keys() & names:
            if self._always_averaged(name):
                continue
            if name not in self.buffers:
                self.left[name] = Why.SCHEDULE
            elif self._may_travel(name) and name in self._original:
                self.left[name] = Why.SCHEDULE
                self._original[name] = self._stand_ins[name] = self._held(name).detach().clone()
                self._changed.pop(name, None)

    def keep_as_run(self, records: Iterable[Extra]) -> None:
        """Keep the buffers that the run has found to be queues or schedules, perhaps before this
        process joined. They get back the values that the global weights have just replaced."""
        whys = {
            record.name: record.why
            for record in records
            if record.why in (Why.QUEUE, Why.SCHEDULE) and record.name in self.entries.by_name
        }
        replaced = [name for name in whys if name in self.buffers and self._is_merged(name)]
        self.write_named({name: self._stand_ins[name].cpu() for name in sorted(replaced)})
        self.left |= {name: why for name, why in whys.items() if name not in self.left}


def _unsharded(located: Located) -> dict[str, Tensor]:
    found = dict(zip(located.names, located.tensors, strict=True))
    for name in located.sharded:
        del found[name]
    return found


def _wholes(names: Iterable[str]) -> Iterator[str]:
    """Yield the tensors that these names are, or have rows of, each once and in order."""
    yield from sorted({split_name(name)[0] for name in names})


def _how_changed(before: Tensor, now: Tensor) -> Tensor:
    """Return 0 for no change, `_SHIFTED` if the rows have moved along a dimension, the number of
    new rows if these are one block, and else `_SCATTERED`. NaN always is a change."""
    now = now.to(before.device)
    differs = before != now
    how = differs.any().long() * _SCATTERED
    if how.is_cpu and not how:  # on an accelerator this question would wait
        return how
    for dim in (dim for dim, size in enumerate(before.shape) if size >= _LEAST_QUEUE):
        old, new = (own.movedim(dim, 0).reshape(own.shape[dim], -1) for own in (before, now))
        rows = (old != new).any(1)
        is_block = (rows != rows.roll(1)).sum() == 2
        how = torch.where(is_block & (how == _SCATTERED), rows.sum(), how)
        for end in (0, -1) if old.shape[1] > 1 else ():
            is_unique = (old == old[end]).all(1).sum() == 1
            has_moved = is_unique & rows.all() & (new == old[end]).all(1).any()
            how = torch.where(has_moved, _SHIFTED, how)
    return how


def _is_queue(name: str, changes: Sequence[int]) -> bool | None:
    """Decide by the answers of `_how_changed` at successive looks; None if it takes another.

    A codebook's new rows may be one block by chance, but that does not grow batch by batch.
    """
    if _QUEUE_NAME.search(name) or changes[-1] == _SHIFTED:
        return True
    grows = all(earlier < later for earlier, later in itertools.pairwise([0, *changes]))
    if not grows or math.gcd(*changes) == 1:
        return False
    return True if len(changes) > _GROWTHS else None


class _Named(Mapping[str, Tensor]):
    """Copies under the module's own names. It waits for them no sooner than they do."""

    def __init__(self, copies: Mapping[str, Tensor]) -> None:
        self._copies = copies

    def __getitem__(self, name: str) -> Tensor:
        return self._copies[_NOW + name]

    def __iter__(self) -> Iterator[str]:
        return (name.removeprefix(_NOW) for name in self._copies)

    def __len__(self) -> int:
        return len(self._copies)


class GroupValues(ModelValues):
    """On rank 0 `LearnerCore` reads and writes these, in sections; the other ranks `follow`.

    After a write all ranks hold the same bits: one broadcast brings what they have whole, and all
    shards travel at once, from device to device. A read needs the others only for tensors in
    shards. Buffers are rank 0's.

    Args:
        root: what the strategy has made of the module, which may be wrapped in it.
        is_first: the others of the same module are rank 0's alone, one for each further syncer.

    Raises:
        ValueError: parameters in shards of a kind that cannot be read.
    """

    def __init__(
        self,
        module: nn.Module,
        group: Group,
        root: nn.Module | None = None,
        is_first: bool = True,
        optimizers: Sequence[Optimizer] = (),
    ) -> None:
        self._group, self._root = group, module if root is None else root
        if is_first:
            mark(self._root, group)
        super().__init__(module, optimizers)
        self._connects = is_first and self._device.type != "cpu"
        self._found_units: tuple[int, Units] | None = None  # with the module's scans until then
        self._followed_looks = 0

    @property
    def _units(self) -> Units:
        if self._found_units is None or self._found_units[0] != self.entries.scans:
            self._found_units = self.entries.scans, Units(self._root)
        return self._found_units[1]

    def prepare(self, optimizers: Sequence[Optimizer]) -> None:
        """Also connects the ranks that will exchange shards, so all of them call it.

        NCCL allocates gigabytes at the first transfer between two ranks. After the first backward
        pass torch's cache may hold all that was free, and NCCL cannot reclaim it.
        """
        super().prepare(optimizers)
        self._found_units = None
        if self._connects and any(map(is_sharded, self._tensors.values())):
            self._group.connect_leader(self._device)
            for muon in (one for one in optimizers if isinstance(one, MuonWithAdamW)):
                groups = (group for group in muon.param_groups if "ns_steps" in group)
                connect_owners(weight for group in groups for weight in group["params"])

    def whole_named(self, name: str) -> Tensor:
        """Quantized shards are put together by their own class, which knows how they are stored."""
        tensor = self._held(_NOW + name)
        if not (is_sharded(tensor) and is_encoded(tensor)):
            return super().whole_named(name)
        self._order(Op.UNITE, [_NOW + name])
        return on_every_rank(tensor)

    def _copy_out(self, located: Located, packed: Packed) -> None:
        """Shards come from their ranks straight to their place."""
        if located.sharded:
            self._order(Op.READ, located.sharded)
            self._gather(located.sharded, packed)
        super()._copy_out(located, packed)

    def _write(self, names: list[str], near: Mapping[str, Tensor]) -> None:
        self._order(Op.WRITE, names)
        self._put(names, near)

    def _order(self, op: Op, names: list[str]) -> None:
        self._group.order(op, self.entries.looks, data=msgspec.msgpack.encode(names))

    @torch.no_grad()
    def follow(self, order: Order) -> None:
        """Take part in a read or write of rank 0."""
        names = msgspec.msgpack.decode(order.data, type=list[str])
        if order.numbers[0] != self._followed_looks:  # all ranks see new submodules at one time
            self._followed_looks = order.numbers[0]
            self.entries.refresh()
        if order.op == Op.WRITE:
            self._put(names, {})
        elif order.op == Op.UNITE:
            on_every_rank(self._held(names[0]))
        else:
            self._gather(names, {})

    def _gather(self, names: Sequence[str], into: Mapping[str, Tensor]) -> None:
        """`into`: empty but on rank 0."""
        self._units.give_up_whole()
        with self._group.at_once():
            for name in names:
                gather(self._whole(name), self._group, split_name(name)[1], into.get(name))

    def _put(self, names: Sequence[str], values: Mapping[str, Tensor]) -> None:
        """`values`: empty but on rank 0."""
        self._units.reshard()
        with self._lasting(names):
            self._spread(names, values)

    def _spread(self, names: Sequence[str], values: Mapping[str, Tensor]) -> None:
        located = self._locate(names)
        with self._group.at_once():
            for name in located.sharded:
                scatter(self._whole(name), values.get(name), self._group, split_name(name)[1])
        packing = located.packing
        if located.sharded:
            places = ((name, packing.places[name]) for name in _unsharded(located))
            packing = Packing.like(tuple((name, place[1], place[0]) for name, place in places))
        if not packing.names:
            return
        if packing.describes(values):  # as it has come
            packed = values
        else:
            packed = Packed.empty(packing, self._device)
            if self._group.leads:
                copy_into(list(packed.values()), [values[name] for name in packed])
        self._group.broadcast(packed.flat)
        self._copy_in(located, packed)
