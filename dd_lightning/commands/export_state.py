"""All of a model's `state_dict` that a run has stored, and what an export of it lacks."""

from __future__ import annotations

import base64
import json
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any

import torch
from msgspec.structs import replace
from torch import Tensor, nn

from dd_lightning.algorithm import canonical_name, split_name
from dd_lightning.protocol import Extra, Fate, Why, some_names
from dd_lightning.protocol.model.fates import IN_MODULE
from dd_lightning.theta import SyncerCheckpoint, build_network, load_into
from dd_lightning.transport import digest_of, digest_text, tensor_of

GIVE_LEARNER = "--learner FILE takes them from a learner's checkpoint"


@dataclass(slots=True)
class TrainedState:
    """The state to export: the global weights, and the unmerged tensors that the syncer keeps.

    Attributes:
        required: the names of the parameters that a module must have to load this state.
        lacking: entries of the learners' `state_dict` whose values the run does not have.
        warnings: one sentence for each way in which the export is not the learners' model.
        files: the archive of the model's other files, such as its tokenizer.
    """

    tensors: dict[str, Tensor]
    records: dict[str, Extra]
    required: set[str]
    lacking: set[str]
    warnings: list[str] = field(default_factory=list)
    files: bytes = b""

    @classmethod
    def of(cls, theta: SyncerCheckpoint) -> TrainedState:
        """Read the state from a checkpoint of the syncer."""
        tensors = theta.whole
        records = theta.extra
        kinds = {
            split_name(info["name"])[0]: info["kind"] for info in theta.state["layout"]["tensors"]
        }
        required = {name for name in tensors if kinds[name] != "buffer"}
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
                    tensors[name] = tensor_of(record)
        for name, record in records.items():
            if record.fate == Fate.TIED and record.same_as in tensors:
                tensors[name] = tensors[record.same_as]
                if record.why == Why.RENAMED:
                    required.discard(record.same_as)
        absent = {
            name for name, record in records.items() if record.fate in (Fate.GONE, Fate.DESCRIBED)
        }
        files = base64.b64decode(theta.state.get("core", {}).get("meaning", {}).get("files", ""))
        lacking = {*kinds, *records} - absent - tensors.keys()
        return cls(tensors, records, required, lacking, files=files)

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
        )

    def alone(self) -> dict[str, Tensor]:
        """Return the tensors for an export without a module or a learner's checkpoint, and warn of
        those that are missing."""
        self.warn(self.lacking, f"left out, since the run does not store them; {GIVE_LEARNER}")
        tensors = self._for(())
        for name, stored in self.records.items():
            if stored.sparse and name in tensors:
                tensors[name] = tensors[name].to_sparse(layout=getattr(torch, stored.sparse))
        record = self.records.get(IN_MODULE)
        inside = json.loads(record.data) if record and record.data else ()
        return {
            f"module.{name}" if name.partition(".")[0] in inside else name: tensor
            for name, tensor in tensors.items()
        }

    def into_checkpoint(self, state_dict: dict[str, Any], whose: str) -> dict[str, Tensor]:
        """Write the state into a learner's `state_dict` in place, so that tied tensors stay tied.

        Returns:
            The tensors for which `state_dict` has no entry.

        Raises:
            ValueError: `state_dict` belongs to another model.
        """
        names = {canonical_name(name): name for name in state_dict}
        tensors = self._for(names)
        for name in tensors.keys() & names.keys() - self.required:
            if state_dict[names[name]].shape != tensors[name].shape:
                state_dict[names[name]] = tensors[name]
        return self._load({name: state_dict[raw] for name, raw in names.items()}, tensors, whose)

    def into_module(self, module: nn.Module, is_partial: bool = False) -> dict[str, Tensor]:
        """Load the state into a new module, and warn of tensors that keep their initial values.

        Args:
            is_partial: the module is on the meta device, and only what is stored will be saved.

        Returns and raises as `into_checkpoint`.
        """
        build_network(module, self.tensors)
        _make_room(module, self.tensors, self.required)
        own = {canonical_name(n): t for n, t in module.state_dict(keep_vars=True).items()}
        tensors = self._for(own)
        unplaced = self._load(own, tensors, f"the module {type(module).__name__}")
        loaded = {id(own[name]) for name in tensors.keys() & own.keys()}
        new = [
            name
            for name, tensor in own.items()
            if id(tensor) not in loaded and not self._digest(name) and not is_partial
        ]
        self.warn(new, f"not the learners' values, but those of a new module; {GIVE_LEARNER}")
        return unplaced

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
        load_into(own, placed, whose)
        frozen = [name for name in own if name not in placed and self._digest(name)]
        differing = [
            name
            for name in frozen
            if not own[name].is_meta and self._digest(name) != digest_text(digest_of(own[name]))
        ]
        self.warn(
            differing,
            f"the learners had other values in these frozen tensors than {whose} has, so the "
            f"export is not the model that was trained; {GIVE_LEARNER}",
        )
        return {name: tensor for name, tensor in tensors.items() if name not in placed}

    def _digest(self, name: str) -> str:
        """Return a constant tensor's digest, also under a tied name; "" for any other tensor."""
        record = self.records.get(name)
        if record is not None and record.fate == Fate.TIED:
            record = self.records.get(record.same_as)
        return record.digest if record is not None and record.fate == Fate.CONSTANT else ""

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


def _make_room(module: nn.Module, tensors: Mapping[str, Tensor], required: set[str]) -> None:
    """Allocate the module's tensors that cannot be loaded into yet: those that are None, lazy or on
    the meta device, and those whose shape changed in training."""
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
                    table[key] = nn.Parameter(value, False) if is_parameter else value
