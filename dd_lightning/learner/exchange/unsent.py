"""Saves the last work of a learner that finds no syncer, and hands it in from another process.

`python -m dd_lightning.learner.exchange.unsent` needs neither the model's code nor a GPU. It reads
the file that DD_UNSENT names, and joins as the process that wrote it. So to the syncer that learner
has only been away, and the usual rules decide how its work is merged.
"""

from __future__ import annotations

import logging
import os
import sys
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any, cast

import msgspec
import torch
from msgspec.structs import replace
from torch import Tensor

from dd_lightning.checksums import is_sound
from dd_lightning.errors import ExitCode, OutageError, SettingError, StorageError, report_error
from dd_lightning.learner.attachment import Attachment
from dd_lightning.learner.checkpoints import write_file
from dd_lightning.learner.comm import SocketRuntime
from dd_lightning.learner.errors import CannotTakePart
from dd_lightning.learner.process.stopping import SignalStop
from dd_lightning.learner.values import ModelValues
from dd_lightning.protocol.cuts import record_cut, savable
from dd_lightning.protocol.donations import StateLink
from dd_lightning.protocol.learner_core import JoinState
from dd_lightning.protocol.learner_link import Deliver, LearnerLink
from dd_lightning.protocol.messages import PROTOCOL_VERSION, Join, Released, Welcome
from dd_lightning.scheduler import UNSENT
from dd_lightning.stored.unsent import FORMAT, migrate_unsent

POLL_S = 0.02
UNANSWERED_JOINS = 1000  # more than the process that wrote the file can have sent since


def save_unsent(file: Path, syncer: Attachment, welcome: Welcome, reason: str) -> None:
    """Write what a finished learner holds, given its last welcome.

    Raises:
        OutageError: the disk refuses.
    """
    core = syncer.core
    link = syncer.link
    part = {
        "join": msgspec.json.encode(replace(link.first_join, sizes=link.sizes)).decode(),
        "welcome": msgspec.json.encode(welcome).decode(),
        "ledger": record_cut(core, core.mark),
        "held": msgspec.to_builtins(core.join_state(link.held.data_position)),
        "schedule": link.progress.schedule,
        "start_step": syncer.start_step,
        "guard": (core.reloads, core.rate_factor),
        "buffers": sorted(syncer.values.buffers),
        "values": [
            savable({**syncer.values.read(index), **core.unwritten(index)})
            for index in range(core.num_fragments)
        ],
    }
    try:
        write_file({"format": FORMAT, "reason": reason, "parts": [part]}, file)
    except StorageError as error:
        raise OutageError(f"{file} cannot be written: {error.strerror}") from error
    except (OSError, RuntimeError) as error:  # torch hides a full disk behind the second
        raise OutageError(f"{file} cannot be written: {error.__context__ or error}") from error


class SavedValues:
    """Stands in for the module, as the `Values` of a learner's core."""

    def __init__(self, fragments: list[dict[str, Tensor]], buffers: list[str]) -> None:
        self._fragments = fragments
        self.buffers = frozenset(buffers)
        self._dtypes = {
            name: tensor.dtype for fragment in fragments for name, tensor in fragment.items()
        }

    def place(self, *_: Any) -> None:
        """Do nothing, because the tensors were saved by fragment."""

    def changed_by_script(self, _: Collection[str]) -> list[str]:
        """Return no name, because no script runs."""
        return []

    def read(self, fragment: int) -> Mapping[str, Tensor]:
        return self._fragments[fragment]

    def near(self, tensors: Mapping[str, Tensor]) -> Mapping[str, Tensor]:
        return tensors

    own = read
    kept = near

    def write(self, fragment: int, tensors: Mapping[str, Tensor]) -> None:
        before = self._fragments[fragment].items()
        self._fragments[fragment] = {n: tensors.get(n, old).to(old.dtype) for n, old in before}

    def dtypes(self, names: Collection[str]) -> list[torch.dtype]:
        return [self._dtypes.get(name, torch.float32) for name in names]


class SavedLink(LearnerLink):
    """A link that was welcomed in another process, and has lost its connection since."""

    def __init__(self, join: Join, welcome: Welcome, address: str, now: float) -> None:
        super().__init__(join, now=now, address=address)
        self.connected(now)
        # as after a distributed checkpoint, the attachment then restores its core from the record
        self.receive(replace(welcome, number=self._number, cut="saved", reload=False), None, now)
        self.has_all_fragments()
        self.disconnected("")
        self.first_join = join
        self._number = welcome.number + UNANSWERED_JOINS
        self._actions = [action for action in self._actions if isinstance(action, Deliver)]


def _attach(part: Mapping[str, Any], reason: str, runtime: SocketRuntime) -> Attachment:
    """Rebuild the finished learner's side of its session from the file, and begin to dial."""
    join = replace(msgspec.json.decode(part["join"], type=Join), wants_state=False, has_files=False)
    join = replace(join, protocol=PROTOCOL_VERSION)  # the file may have outlived an upgrade
    welcome = msgspec.json.decode(part["welcome"], type=Welcome)
    link = SavedLink(join, welcome, os.environ["DD_SYNCER"], runtime.now())
    held = msgspec.convert(part["held"], JoinState)
    link.report(held, runtime.now(), schedule=part["schedule"])
    link.finish(held, reason, runtime.now())
    values = cast(ModelValues, SavedValues(part["values"], part["buffers"]))
    comm = runtime.make_comm(link, join.tensors)
    comm.turn()
    syncer = Attachment(comm, StateLink(False), values, part)
    delivery = comm.next(0.0)
    assert delivery is not None and isinstance(delivery.message, Welcome)
    syncer.welcomed(delivery.message, delivery.payload)
    syncer.core.reloads, syncer.core.rate_factor = part["guard"]
    syncer.core.finish()
    comm.start()
    return syncer


def hand_in(file: Path) -> None:
    """Upload the saved work, and delete the file once the syncer has confirmed it.

    Raises:
        OutageError: the syncer has not confirmed it. The file then holds what is left.
        SettingError: the run does not take it any more. The file is put aside.
    """
    stop = SignalStop()
    runtime = SocketRuntime(os.environ.get("DD_KEY", ""))
    stop.listen()
    syncer = None
    try:
        if file.exists() and not is_sound(file):
            raise ValueError(f"{file} is damaged")
        saved = migrate_unsent(torch.load(file, map_location="cpu", weights_only=True))
        (part,) = saved["parts"]
        syncer = _attach(part, saved["reason"], runtime)
        welcome = msgspec.json.decode(part["welcome"], type=Welcome)
        unconfirmed = _upload(syncer, welcome, saved["reason"], stop)
    except (CannotTakePart, ValueError, RuntimeError) as error:
        aside = file.replace(file.with_suffix(".refused"))
        fix = f"It is kept as {aside}. Join again to train on without it."
        raise SettingError(f"its saved work is not in the model: {error}. {fix}") from error
    finally:
        if syncer is not None:
            if syncer.is_released:
                syncer.comm.call(syncer.link.goodbye, "finished")
            syncer.comm.stop(syncer.config.timeouts.shutdown)
    if unconfirmed is not None:
        save_unsent(file, syncer, unconfirmed, saved["reason"])
        raise OutageError("the syncer has not confirmed the saved work")
    file.unlink()


def _upload(syncer: Attachment, welcome: Welcome, reason: str, stop: SignalStop) -> Welcome | None:
    """Answer the syncer for as long as it speaks. Return its last welcome, unless it confirms."""
    comm = syncer.comm
    timeouts = comm.link.config.timeouts
    heard_s = comm.now()
    while not (stop.told or syncer.is_released):
        if (delivery := comm.next(POLL_S)) is None:
            if comm.now() > heard_s + timeouts.flush + timeouts.queue_s:
                break
            continue
        message = delivery.message
        heard_s = comm.now()
        if isinstance(message, Welcome):
            welcome = message
            syncer.welcomed(message, delivery.payload)
        else:
            syncer.take(delivery)
        if isinstance(message, Released) and not message.stopped:
            return None
        syncer.hand_over(syncer.core.boundary(heard_s))
        held = syncer.core.join_state(syncer.link.held.data_position)
        if held != syncer.link.held:
            comm.call(syncer.link.finish, held, reason, heard_s)
        heard_s = comm.now()  # the time of its own work was no silence of the syncer
    return welcome


if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(message)s")
    try:
        hand_in(Path(os.environ[UNSENT]))
    except Exception as failure:
        sys.exit(report_error(failure))
    sys.exit(ExitCode.FINISHED)
