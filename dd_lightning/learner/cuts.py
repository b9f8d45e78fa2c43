"""A learner's part of a consistent cut: recorded after a batch, written beside the next ones.

It is an ordinary Lightning checkpoint. The training thread copies what is small; parameters and
optimizer state are copied while the next forward and backward run, and a thread writes the file,
which comes to be in one rename or not at all. A failed write fails the cut, in words, and nothing
else.
"""

from __future__ import annotations

import copy
import logging
import threading
from collections.abc import Callable, Iterable, Mapping
from contextlib import AbstractContextManager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.optim import Optimizer

from dd_lightning.errors import SettingError
from dd_lightning.files import local_path
from dd_lightning.learner.checkpoints import (
    CHECKPOINT_KEY,
    META,
    remove_unfinished,
    replaced,
    write_file,
)
from dd_lightning.learner.folders import folder_name
from dd_lightning.learner.group import Group
from dd_lightning.learner.learner import Learner
from dd_lightning.learner.lightning import LightningModule, Trainer
from dd_lightning.learner.loops.trainer_loops import UncopiedCallback
from dd_lightning.learner.shards import is_dtensor, local_part, place_of
from dd_lightning.learner.transfers import BackgroundCopy
from dd_lightning.protocol.messages import CutTaken

log = logging.getLogger(__name__)

NEEDS_FOLDER = "A learner's part of a distributed checkpoint is written to a file system."
NEEDS_FSDP2 = (
    "its parameters are sharded otherwise than by FSDP2, which a distributed checkpoint needs"
)

Place = tuple[Any, ...]  # of a tensor in memory


@dataclass(frozen=True, slots=True)
class _Later:
    """Stands for a tensor that is being copied: of a DTensor (`like`), this rank's slice."""

    place: Place
    like: Any


class SplitCheckpoint:
    """A checkpoint that still shares its tensors with the module and the optimizers, taken apart.

    `later`: their tensors, to be copied beside the next step. `tree`: the checkpoint with
    placeholders for them; the rest of it is copied, `copied_bytes`.
    """

    def __init__(
        self, checkpoint: Any, module: torch.nn.Module, optimizers: Iterable[Optimizer]
    ) -> None:
        tensors = list(module.parameters())
        for optimizer in optimizers:
            for state in optimizer.state.values():
                tensors += [value for value in state.values() if isinstance(value, Tensor)]
        self._live = {local_part(tensor).untyped_storage()._cdata for tensor in tensors}
        self.later: dict[Place, Tensor] = {}  # one copy of a tied tensor
        self.copied_bytes = 0
        self.tree = self._taken(checkpoint)

    def _taken(self, value: Any) -> Any:
        if isinstance(value, Tensor):
            return self._tensor(value)
        if isinstance(value, dict):
            taken = {key: self._taken(item) for key, item in value.items()}
            if type(value) is dict:
                return taken
            whole = copy.copy(value)  # a subclass with its own attributes, such as a state_dict
            whole.update(taken)
            return whole
        if type(value) in (list, tuple):
            return type(value)(self._taken(item) for item in value)
        if value is None or isinstance(value, bool | int | float | str | bytes | type):
            return value
        return copy.deepcopy(value)

    def _tensor(self, tensor: Tensor) -> Any:
        own = local_part(tensor)
        if own.untyped_storage()._cdata not in self._live:
            self.copied_bytes += tensor.nbytes
            return tensor.detach().to("cpu", copy=True)
        place = place_of(own)
        self.later[place] = own
        return _Later(place, tensor.detach() if is_dtensor(tensor) else None)


def put_together(value: Any, copies: Mapping[Place, Tensor]) -> Any:
    """The tree with the copies in their places."""
    if isinstance(value, _Later):
        found, like = copies[value.place], value.like
        # as a DTensor that was moved to the CPU, its mesh staying
        return found if like is None else type(like)(found, like._spec, requires_grad=False)
    if isinstance(value, dict):
        for key, item in value.items():
            value[key] = put_together(item, copies)
        return value
    if type(value) in (list, tuple):
        return type(value)(put_together(item, copies) for item in value)
    return value


def write_whole(checkpoint: Any, path: Path) -> None:
    """In one rename, after everything is on the disk. Raises OSError; leaves nothing then."""
    remove_unfinished(path.parent)
    write_file(checkpoint, path)


def cut_path(root: Path, learner: str, cut: str) -> Path:
    """`ROOT/cuts/ID.ckpt` where the root is this learner's own, as the launcher gives it
    (`learners/<id>`); else a folder for each learner, since several may share a root."""
    folder = root / "cuts"
    return (folder if root.name == learner else folder / folder_name(learner)) / f"{cut}.ckpt"


class ShardFiles:
    """The part of a sharded learner: every rank writes its own slices, at the same time.

    A directory as `ModelParallelStrategy` reads it, complete when all is on the disk. Ranks
    agree in their writing threads, over a process group that nothing else uses.

    Args:
        in_place: within it Lightning's dump shares this rank's slices with the module; None: it
            cannot be had.
    """

    def __init__(
        self, group: Group, in_place: Callable[[], AbstractContextManager[None]] | None
    ) -> None:
        self._group, self.in_place = group, in_place
        self._own: dist.ProcessGroup | None = None

    def dump(self, trainer: Any) -> dict[str, Any]:
        """Lightning's checkpoint, of which nothing is copied; every rank calls it."""
        assert self.in_place is not None  # else it was refused
        if self._own is None:
            self._own = self._group.another()
        with self.in_place():
            return trainer._checkpoint_connector.dump_checkpoint(weights_only=False)

    def write(self, checkpoint: dict[str, Any], path: Path) -> None:
        """Called by every rank, in a thread.

        Raises:
            OSError: a rank could not write.
        """
        import torch.distributed.checkpoint as dcp

        states = {"state_dict": checkpoint.pop("state_dict")}
        for index, state in enumerate(checkpoint.pop("optimizer_states", [])):
            states[f"optimizer_{index}"] = state
        if self._group.leads:
            remove_unfinished(path.parent)
        with replaced(path, self._group.leads, self._broadcast) as folder:
            writer = dcp.FileSystemWriter(folder, per_thread_copy_ahead=0)  # else it opens GPU 0
            dcp.save(states, storage_writer=writer, process_group=self._own)
            if self._group.leads:
                write_file(checkpoint, folder / META)

    def _broadcast(self, name: str) -> str:
        """Return rank 0's name, which is as long as every rank's."""
        letters = torch.tensor(list(name.encode()), dtype=torch.uint8, device="cpu")
        dist.broadcast(letters, 0, self._own)
        return bytes(letters.tolist()).decode()


class CutRecorder(UncopiedCallback):
    """Comes after the user's callbacks at the end of each batch, where Lightning's loops are sound
    to resume from. What the module's own `on_train_batch_end` does comes later and is not in it.

    Args:
        boundary: under manual optimization, the step boundary, which would come with the next
            batch; None under automatic optimization.
        shards: where every rank writes its own; None: rank 0 writes all.
        is_last_step: returns whether the fit ends without another step.
    """

    def __init__(
        self,
        learner: Learner,
        boundary: Callable[[], None] | None,
        shards: ShardFiles | None,
        is_last_step: Callable[[], bool] = lambda: True,
    ) -> None:
        assert learner.session is not None  # it has joined
        self._learner, self._session = learner, learner.session
        self._boundary, self._shards = boundary, shards
        self._is_last_step = is_last_step
        self._waits_in: Path | None = None  # the root, while a part waits for the epoch's end
        self._writer: threading.Thread | None = None

    def on_train_batch_end(
        self, trainer: Trainer, pl_module: LightningModule, outputs: Any, batch: Any, batch_idx: int
    ) -> None:
        """Record, if it is asked for and this is a moment for it."""
        session, counter = self._session, self._learner.counter
        if not session.cut_is_ordered or counter is None:
            return
        try:
            root = local_path("default_root_dir", trainer.default_root_dir, NEEDS_FOLDER)
            if self._shards is not None and self._shards.in_place is None:
                raise SettingError(NEEDS_FSDP2)
        except ValueError as error:
            for syncer in session.syncers:
                syncer.cuts.refuse(str(error))
            return
        if self._boundary is not None:
            self._boundary()
        is_counted = not (counter.in_the_middle or counter.is_behind)
        if is_counted and session.cut_is_due:
            # Going back to an epoch's last batch would skip the hooks of that epoch's end.
            if trainer.is_last_batch and not self._is_last_step():
                self._waits_in = root.absolute()
            else:
                self._record(trainer, pl_module, root.absolute())

    def after_epoch(self, trainer: Trainer) -> None:
        """Record a part that has waited for the hooks of the epoch's end."""
        root = self._waits_in
        self._waits_in = None
        if root is not None and self._session.cut_is_due and not self._learner.has_finished:
            self._record(trainer, trainer.lightning_module, root)

    def _record(self, trainer: Trainer, module: LightningModule, root: Path) -> None:
        session, shards = self._session, self._shards
        if self._writer is not None:  # of a cut that is over, on this rank too in a moment
            self._writer.join(session.config.timeouts.flush)
        if shards is None:
            checkpoint = trainer._checkpoint_connector.dump_checkpoint(weights_only=False)
        else:
            checkpoint = shards.dump(trainer)
        state = session.state()
        if state is not None:
            checkpoint[CHECKPOINT_KEY] = state | self._learner.schedule_state()
            checkpoint[CHECKPOINT_KEY] |= self._learner.order_state()
        parts = SplitCheckpoint(checkpoint, module, trainer.optimizers)
        part = session.record_cut()
        if state is not None:
            parts.tree[CHECKPOINT_KEY]["cut"] = part
        elif shards is None:
            return  # rank 0 writes it all
        copies = session.copies.begin(parts.later)
        path = cut_path(root, self._learner.adapter.options.identity.learner, part["id"])
        self._writer = threading.Thread(
            target=self._write,
            args=(part["id"], path, parts.tree, copies),
            name="dd-lightning-cut",
            daemon=True,
        )
        self._writer.start()

    def _write(self, cut: str, path: Path, tree: Any, copies: BackgroundCopy) -> None:
        try:
            write = write_whole if self._shards is None else self._shards.write
            write(put_together(tree, copies.finish()), path)
            taken = CutTaken(generation=0, cut=cut, file=str(path))
        except Exception as error:  # told to who asked: the cut fails, training goes on
            log.warning("distributed checkpoint %s could not be written: %r", cut, error)
            taken = CutTaken(generation=0, cut=cut, error=f"{type(error).__name__}: {error}"[:1000])
        for syncer in self._session.syncers:
            syncer.cuts.say_taken(taken)

    def close(self) -> None:
        """Wait for a file that is being written."""
        if self._writer is not None:
            self._writer.join(self._session.config.timeouts.shutdown)
