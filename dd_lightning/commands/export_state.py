"""All of a model's `state_dict` that a run has stored, and what else may complete it.

The run stores only a checksum of a large frozen tensor. Such a tensor may come from anywhere, and
counts if it matches. A tensor of which the run has neither values nor a checksum counts only if it
comes from a learner's checkpoint of the same run, which is as far as the exported model.
"""

from __future__ import annotations

import base64
import functools
import json
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any

import torch
from msgspec.structs import replace
from torch import Tensor, nn

from dd_lightning.algorithm.fragments import canonical_name, split_name
from dd_lightning.errors import SettingError, some_names
from dd_lightning.protocol.messages import Extra
from dd_lightning.protocol.model.fates import IN_MODULE, Fate, Why
from dd_lightning.theta import SyncerCheckpoint, build_network, load_into
from dd_lightning.transport.extra import digest_of, digest_text, tensor_of
from dd_lightning.transport.extra_state import state_of

GIVE_LEARNER = "Give `export` --learner FILE, a checkpoint or state_dict that holds them"
NOT_STORED = "the run does not store their values"
UNKNOWN = "the learners' model did not have them"
EXTRA_STATE = "_extra_state"


@dataclass(slots=True)
class TrainedState:
    """The state to export: the global weights, and the unmerged tensors that the syncer keeps.

    Attributes:
        required: the names of the parameters that a module must have to load this state.
        lacking: entries of the learners' `state_dict` whose values the run does not have.
        warnings: one sentence for each way in which the export is not the learners' model.
        files: the archive of the model's other files, such as its tokenizer.
        allows_partial: what is missing is left out with a warning, instead of being refused.
        missing: why the target that was loaded last does not have an entry's trained values.
    """

    tensors: dict[str, Tensor]
    records: dict[str, Extra]
    required: set[str]
    lacking: set[str]
    warnings: list[str] = field(default_factory=list)
    files: bytes = b""
    allows_partial: bool = False
    missing: dict[str, str] = field(default_factory=dict)
    why_lacking: str = NOT_STORED

    @classmethod
    def of(cls, theta: SyncerCheckpoint) -> TrainedState:
        """Read the state from a checkpoint of the syncer."""
        kinds = {
            split_name(info["name"])[0]: info["kind"] for info in theta.state["layout"]["tensors"]
        }
        state = cls.of_weights(theta.whole, theta.extra, kinds)
        state.files = base64.b64decode(theta.state["core"]["meaning"]["files"])
        return state

    @classmethod
    def of_weights(
        cls, weights: Mapping[str, Tensor], records: Mapping[str, Extra], kinds: Mapping[str, str]
    ) -> TrainedState:
        """Make the state of the global weights and the records of the other tensors.

        Args:
            kinds: of the layout's tensors, as far as they are known.
        """
        tensors = dict(weights)
        required = {name for name in tensors if kinds.get(name) != "buffer"}
        # A record describes a tensor. It carries the values too, unless a fragment has them.
        for name, record in records.items():
            is_averaged = record.fate == Fate.AVERAGED and record.why in ("", Why.CHANGES)
            is_in_layout = is_averaged or record.fate in (Fate.MERGED, Fate.CONSTANT)
            if is_in_layout and name in tensors:
                if record.dtype.startswith("complex"):
                    tensors[name] = torch.view_as_complex(tensors[name])
            elif record.fate not in (Fate.TIED, Fate.DESCRIBED):
                required.discard(name)
                tensors.pop(name, None)
                if record.data is not None:
                    tensors[name] = (state_of if record.why == Why.NO_TENSOR else tensor_of)(record)
        for name, record in records.items():
            if record.fate == Fate.TIED and record.same_as in tensors:
                tensors[name] = tensors[record.same_as]
                if record.why == Why.RENAMED:
                    required.discard(record.same_as)
        absent = {
            name for name, record in records.items() if record.fate in (Fate.GONE, Fate.DESCRIBED)
        }
        lacking = {*kinds, *records} - absent - tensors.keys()
        return cls(tensors, dict(records), required, lacking)

    @property
    def described(self) -> dict[str, dict[str, Any]]:
        """The Hugging Face models in the learners' module, by the prefix of their tensors."""
        return {
            record.same_as: json.loads(record.data)
            for record in self.records.values()
            if record.fate == Fate.DESCRIBED and record.data and record.name != IN_MODULE
        }

    def below(self, prefix: str) -> TrainedState:
        """Return the state of the submodule at `prefix`, with the prefix removed from all names."""

        def inside(names: Iterable[str]) -> dict[str, str]:
            return {name.removeprefix(prefix): name for name in names if name.startswith(prefix)}

        records = {}
        for short, name in inside(self.records).items():
            record = self.records[name]
            records[short] = replace(record, same_as=record.same_as.removeprefix(prefix))
        return TrainedState(
            {short: self.tensors[name] for short, name in inside(self.tensors).items()},
            records,
            set(inside(self.required)),
            set(inside(self.lacking)),
            self.warnings,
            allows_partial=self.allows_partial,
            why_lacking=self.why_lacking,
        )

    def take_result(self, records: Iterable[Extra], values: Mapping[str, Any]) -> None:
        """Take a learner's own values in place of the run's, under the run's names."""
        self.records |= {new.name: new for new in records if new.name not in self.records}
        ties = {name: record for name, record in self.records.items() if record.fate == Fate.TIED}
        own = {
            ties[name].same_as if name in ties and ties[name].why == Why.RENAMED else name: value
            for name, value in values.items()
        }
        own = {name: own[tie.same_as] for name, tie in ties.items() if tie.same_as in own} | own
        for name in self.required & own.keys():
            if own[name].shape != self.tensors[name].shape:
                self.required.remove(name)
        self.tensors |= own
        self.lacking -= own.keys()

    def take(self, offered: Mapping[str, Any], from_learner: bool) -> None:
        """Complete the state from `offered`. A frozen tensor is found under any name.

        Args:
            from_learner: also take what has no checksum, by its name.
        """
        frozen: defaultdict[tuple[Any, ...], dict[str, list[str]]] = defaultdict(dict)
        found = {}
        for name in self.lacking:
            if record := self._frozen(name):
                if self.records[name].fate != Fate.TIED:
                    frozen[record.shape, record.dtype].setdefault(record.digest, []).append(name)
            elif from_learner and name in offered:
                found[name] = offered[name]
        for (shape, dtype), by_digest in frozen.items():
            for value in offered.values():
                if by_digest and isinstance(value, Tensor) and value.shape == shape:
                    names = by_digest.pop(_checksum(value, dtype), [])
                    found |= {name: value.clone() for name in names[1:]}  # equal, but not tied
                    found |= dict.fromkeys(names[:1], value)
        for name in self.lacking & self.records.keys():
            if self.records[name].fate == Fate.TIED and self.records[name].same_as in found:
                found[name] = found[self.records[name].same_as]
        self.tensors |= found
        self.lacking -= found.keys()

    def alone(self) -> dict[str, Tensor]:
        """Return the tensors for an export without a module or a learner's checkpoint."""
        self.missing = dict.fromkeys(self.lacking, self.why_lacking)
        tensors = self._for(())
        for name, stored in self.records.items():
            if stored.sparse and name in tensors and tensors[name].layout == torch.strided:
                tensors[name] = tensors[name].to_sparse(layout=getattr(torch, stored.sparse))
        record = self.records.get(IN_MODULE)
        inside = json.loads(record.data) if record and record.data else ()
        return {
            f"module.{name}" if name.partition(".")[0] in inside else name: tensor
            for name, tensor in tensors.items()
        }

    def into_checkpoint(self, state_dict: dict[str, Any], whose: str, is_of_run: bool) -> None:
        """Make a learner's `state_dict` the trained one, in place, so that tied tensors stay tied.

        Args:
            is_of_run: the checkpoint names this run, so even entries that the run never saw count.

        Raises:
            ValueError: `state_dict` belongs to another model.
        """
        names = {canonical_name(name): name for name in state_dict}
        tensors = self._for(names)
        for name in tensors.keys() & names.keys() - self.required:
            own = state_dict[names[name]]
            if name.endswith(EXTRA_STATE) or own.shape != tensors[name].shape:
                state_dict[names[name]] = tensors[name]
        entries = {name: state_dict[raw] for name, raw in names.items()}
        state_dict |= self._load(entries, tensors, whose)
        if is_of_run or not self.records:  # the first releases kept no records
            self.missing = {name: why for name, why in self.missing.items() if why != UNKNOWN}
        self.missing |= dict.fromkeys(self.lacking - names.keys(), self.why_lacking)
        for name in names.keys() & {*self.missing, *self._gone()}:
            del state_dict[names[name]]

    def into_module(self, module: nn.Module) -> dict[str, Tensor]:
        """Load the state into a new module, and note in `missing` what it then still lacks.

        Returns:
            The tensors for which the module has no place.

        Raises:
            ValueError: it is the module of another model.
        """
        build_network(module, self.tensors)
        _make_room(module, self.tensors, self.required)
        places = {name: (owner, key) for name, owner, key in _entries(module)}
        own = {name: getattr(owner, key, None) for name, (owner, key) in places.items()}
        tensors = self._for(own)
        for name in tensors.keys() & own.keys():
            if name.endswith(EXTRA_STATE):
                places[name][0].set_extra_state(tensors[name])
        return self._load(own, tensors, f"the module {type(module).__name__}")

    def hide_missing(self, module: nn.Module) -> None:
        """Keep the values of a new module, which are not the trained ones, out of `state_dict`."""
        hidden = {*self.missing, *self._gone()}
        for name, owner, key in _entries(module):
            if name in hidden:
                owner.register_state_dict_post_hook(functools.partial(_drop, key))

    def require(self, prefix: str = "", remedy: str = GIVE_LEARNER) -> None:
        """Refuse what is missing below `prefix`, as `leave_out` does."""
        if said := self.describe_missing(prefix):
            self._incomplete(said, remedy)

    def require_all(self, prefix: str = "") -> None:
        """Refuse what is missing even in a partial export: a library would fill it at random."""
        if said := self.describe_missing(prefix):
            raise SettingError(
                f"Nothing is exported, because the model would lack {said}. {GIVE_LEARNER}; or "
                "leave them out with --format safetensors --allow-partial."
            )

    def describe_missing(self, prefix: str = "") -> str:
        """Name what is missing below `prefix`, and say why. Return "" if nothing is."""
        prefix = canonical_name(f"{prefix}x").removesuffix("x")
        by_reason = defaultdict(list)
        for name, why in self.missing.items():
            if name.startswith(prefix):
                by_reason[why].append(name)
        return "; ".join(f"{some_names(names)} ({why})" for why, names in sorted(by_reason.items()))

    def leave_out(self, names: Iterable[str], why: str, remedy: str) -> None:
        """Refuse an export that lacks these tensors, or warn of them if it may be partial."""
        if found := list(names):
            self._incomplete(f"{some_names(found)} ({why})", remedy)

    def _incomplete(self, said: str, remedy: str) -> None:
        if not self.allows_partial:
            raise SettingError(
                f"Nothing is exported, because the model would lack {said}. {remedy}; or leave "
                "them out with --allow-partial."
            )
        self.warnings.append(f"left out: {said}.")

    def warn(self, names: Iterable[str], what: str) -> None:
        """Add a warning that names these tensors, if there are any."""
        if found := list(names):
            self.warnings.append(f"{some_names(found, 20)}: {what}.")

    def _load(
        self, own: Mapping[str, Any], tensors: Mapping[str, Tensor], whose: str
    ) -> dict[str, Tensor]:
        """Copy `tensors` into the target's `own`, and return those for which it has no place."""
        placed = {
            name: tensor for name, tensor in tensors.items() if name in own or name in self.required
        }
        load_into(own, {n: t for n, t in placed.items() if not n.endswith(EXTRA_STATE)}, whose)
        loaded = {_memory(own[name]) for name in placed if isinstance(own[name], Tensor)}
        self.missing = {}
        for name in own.keys() - placed.keys() - self._gone():
            value = own[name]
            if isinstance(value, Tensor) and _memory(value) in loaded:
                continue  # it is tied to one that was loaded
            if record := self._frozen(name):
                if _checksum(value, record.dtype) != record.digest or value.shape != record.shape:
                    self.missing[name] = f"they are frozen, and {whose} has other values"
            elif name in self.lacking:
                self.missing[name] = self.why_lacking
            elif self.records or not name.endswith("num_batches_tracked"):
                self.missing[name] = UNKNOWN
        return {name: tensor for name, tensor in tensors.items() if name not in placed}

    def _frozen(self, name: str) -> Extra | None:
        """Return the record with a constant tensor's checksum, also under a tied name."""
        record = self.records.get(name)
        if record is not None and record.fate == Fate.TIED:
            record = self.records.get(record.same_as)
        return record if record and record.fate == Fate.CONSTANT and record.digest else None

    def _gone(self) -> set[str]:
        """Return the names of the tensors that the learners have removed from their model."""
        return {name for name, record in self.records.items() if record.fate == Fate.GONE}

    def _for(self, names: Iterable[str]) -> dict[str, Tensor]:
        """Return the tensors, with each renamed one under one name: its old name if that is in
        `names`. A mask of `torch.nn.utils.prune` is then applied, as `prune.remove` does."""
        tensors = dict(self.tensors)
        has = set(names)
        for name, record in self.records.items():
            if record.why != Why.RENAMED or name not in tensors:
                continue
            old = record.same_as
            mask = f"{record.same_as}_mask"
            if name == f"{old}_orig" and name not in has and mask in tensors:
                tensors[old] = tensors.pop(name) * tensors.pop(mask)
            else:
                del tensors[name if old in has and name not in has else old]
        return tensors


def _checksum(tensor: Tensor, dtype: str) -> str:
    """Return the checksum that a learner had of this tensor in its `dtype`; "" without values."""
    if nn.parameter.is_lazy(tensor) or tensor.is_meta:
        return ""
    if tensor.is_floating_point() and dtype == "float16":  # rounding twice gives other bits
        tensor = tensor.half()
    return digest_text(digest_of(tensor))


def _memory(tensor: Tensor) -> Any:
    """Return a key that is equal for tied tensors."""
    is_dense = not nn.parameter.is_lazy(tensor) and tensor.layout == torch.strided
    return (tensor.data_ptr(), tensor.shape) if is_dense and tensor.data_ptr() else id(tensor)


def _entries(module: nn.Module) -> Iterator[tuple[str, nn.Module, str]]:
    """Yield each entry of the `state_dict` as learners name it, with its owner and its key."""
    for path, owner in module.named_modules(remove_duplicate=False):
        keys = [
            key
            for key, tensor in (*owner._parameters.items(), *owner._buffers.items())
            if tensor is not None and key not in owner._non_persistent_buffers_set
        ]
        if type(owner).get_extra_state is not nn.Module.get_extra_state:
            keys.append(EXTRA_STATE)
        for key in keys:
            yield canonical_name(f"{path}.{key}" if path else key), owner, key


def _drop(key: str, _: nn.Module, state_dict: dict[str, Any], prefix: str, *__: Any) -> None:
    state_dict.pop(prefix + key, None)


def _make_room(module: nn.Module, tensors: Mapping[str, Tensor], required: set[str]) -> None:
    """Allocate the module's tensors that cannot be loaded into yet: those that are None, lazy or on
    the meta device, and those whose shape changed in training."""
    devices = (parameter.device for parameter in module.parameters() if not parameter.is_meta)
    device = next(devices, torch.device("cpu"))
    for path, owner in module.named_modules(remove_duplicate=False):
        tables: list[Any] = [owner._parameters, owner._buffers]
        for table in tables:
            for key, own in table.items():
                name = canonical_name(f"{path}.{key}" if path else key)
                if (value := tensors.get(name)) is None:
                    continue
                is_empty = own is None or nn.parameter.is_lazy(own) or own.is_meta
                if is_empty or (own.shape != value.shape and name not in required):
                    is_parameter = table is owner._parameters
                    value = value.to(device)
                    table[key] = nn.Parameter(value, False) if is_parameter else value
