"""Saves the last work of a learner that finds no syncer, and hands it in from another process.

`python -m dd_lightning.learner.exchange.unsent` needs neither the model's code nor a GPU. It reads
the file that DD_UNSENT names, and joins as the process that wrote it. So to the syncer that learner
has only been away, and the usual rules decide how its work is merged.
"""

from __future__ import annotations

import logging
import os
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any, cast

import msgspec
import torch
from msgspec.structs import replace
from torch import Tensor

from dd_lightning.errors import ExitCode, OutageError, SettingError, report_error
from dd_lightning.files import replacing
from dd_lightning.learner.attachment import Attachment
from dd_lightning.learner.comm import SocketRuntime
from dd_lightning.learner.errors import CannotTakePart
from dd_lightning.learner.process.stopping import SignalStop
from dd_lightning.learner.values import ModelValues
from dd_lightning.protocol import (
    PROTOCOL_VERSION,
    Deliver,
    Join,
    LearnerLink,
    Released,
    StateLink,
    Welcome,
    record_cut,
)
from dd_lightning.protocol.learner_core import JoinState
from dd_lightning.scheduler import UNSENT
from dd_lightning.transport import each_syncer

FORMAT = 2  # 1 did not say which tokens the weights contain
POLL_S = 0.02
UNANSWERED_JOINS = 1000  # more than the process that wrote the file can have sent since


def save_unsent(file: Path, syncers: Mapping[Attachment, Welcome], reason: str) -> None:
    """Write what a finished learner holds for these syncers, given the last welcome of each.

    Raises:
        OutageError: the disk refuses.
    """
    parts = [
        {
            "join": msgspec.json.encode(
                replace(one.link.first_join, sizes=one.link.sizes)
            ).decode(),
            "welcome": msgspec.json.encode(welcome).decode(),
            "ledger": record_cut(one.core, one.core.mark),
            "held": msgspec.to_builtins(one.core.join_state(one.link.held.data_position)),
            "schedule": one.link.progress.schedule,
            "start_step": one.start_step,
            "guard": (one.core.reloads, one.core.rate_factor),
            "buffers": sorted(one.values.buffers),
            "merged": [state.last_merged for state in one.core.fragments],
            "values": [
                {**one.values.read(index), **one.core.unwritten(index)}
                for index in range(one.core.num_fragments)
            ],
        }
        for one, welcome in syncers.items()
    ]
    try:
        with replacing(file, fsync=True) as opened:
            torch.save({"format": FORMAT, "reason": reason, "parts": parts}, opened)
    except (OSError, RuntimeError) as error:  # torch hides a full disk behind the second
        raise OutageError(f"{file} cannot be written: {error.__context__ or error}") from error


class SavedValues:
    """Stands in for the module, as the `Values` of a learner's core."""

    def __init__(self, fragments: list[dict[str, Tensor]], buffers: list[str]) -> None:
        self._fragments = fragments
        self.buffers = frozenset(buffers)
        self._dtypes = {name: one.dtype for each in fragments for name, one in each.items()}

    def place(self, *_: Any) -> None:
        """Do nothing, because the tensors were saved by fragment."""

    def read(self, fragment: int) -> Mapping[str, Tensor]:
        return self._fragments[fragment]

    def near(self, tensors: Mapping[str, Tensor]) -> Mapping[str, Tensor]:
        return tensors

    own = read
    kept = near

    def write(self, fragment: int, tensors: Mapping[str, Tensor]) -> None:
        before = self._fragments[fragment].items()
        self._fragments[fragment] = {n: tensors.get(n, old).to(old.dtype) for n, old in before}

    def dtype(self, name: str) -> torch.dtype:
        return self._dtypes.get(name, torch.float32)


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
        self._actions = [one for one in self._actions if isinstance(one, Deliver)]


def _attach(part: Mapping[str, Any], reason: str, runtime: SocketRuntime) -> Attachment:
    join = replace(msgspec.json.decode(part["join"], type=Join), wants_state=False, has_files=False)
    join = replace(join, protocol=PROTOCOL_VERSION)  # an earlier release may have written it
    welcome = msgspec.json.decode(part["welcome"], type=Welcome)
    index, count = map(int, (welcome.config["shard"] or "0/1").split("/"))
    link = SavedLink(
        join, welcome, each_syncer(os.environ["DD_SYNCER"], count)[index], runtime.now()
    )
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
    for state, key in zip(syncer.core.fragments, part["merged"], strict=True):
        state.last_merged = key
    syncer.core.finish()
    comm.start()
    return syncer


def hand_in(file: Path) -> None:
    """Upload the saved work, and delete the file once every syncer has confirmed it.

    Raises:
        OutageError: a syncer has not confirmed it. The file then holds what is left.
        SettingError: the run does not take it any more. The file is put aside.
    """
    stop = SignalStop()
    runtime = SocketRuntime(os.environ.get("DD_KEY", ""))
    stop.listen()
    syncers: dict[Attachment, Welcome] = {}
    try:
        saved = torch.load(file, map_location="cpu", weights_only=True)
        if saved["format"] > FORMAT:
            raise ValueError(f"it has format {saved['format']}, and this version reads {FORMAT}")
        for part in saved["parts"]:
            one = _attach(part, saved["reason"], runtime)
            syncers[one] = msgspec.json.decode(part["welcome"], type=Welcome)
        left = _upload(syncers, saved["reason"], stop)
    except (CannotTakePart, ValueError, RuntimeError) as error:
        aside = file.replace(file.with_suffix(".refused"))
        fix = f"It is kept as {aside}. Join again to train on without it."
        raise SettingError(f"its saved work is not in the model: {error}. {fix}") from error
    finally:
        for one in syncers:
            if one.is_released:
                one.comm.call(one.link.goodbye, "finished")
            one.comm.stop(one.config.timeouts.shutdown)
    if left:
        save_unsent(file, left, saved["reason"])
        raise OutageError("the syncer has not confirmed the saved work")
    file.unlink()


def _upload(
    syncers: dict[Attachment, Welcome], reason: str, stop: SignalStop
) -> dict[Attachment, Welcome]:
    """Answer the syncers for as long as they speak. Return those that have not confirmed."""
    left = dict(syncers)
    comm = next(iter(syncers)).comm
    timeouts = comm.link.config.timeouts
    heard_s = comm.now()
    while not (stop.told or all(one.is_released for one in syncers)):
        if comm.now() > heard_s + timeouts.flush + timeouts.queue_s:
            break
        for one in [one for one in syncers if not one.is_released]:
            if (delivery := one.comm.next(POLL_S)) is None:
                continue
            message = delivery.message
            heard_s = comm.now()
            if isinstance(message, Welcome):
                left[one] = message
                one.welcomed(message, delivery.payload)
            else:
                one.take(delivery)
            if isinstance(message, Released) and not message.stopped:
                del left[one]
            one.hand_over(one.core.boundary(heard_s))
            held = one.core.join_state(one.link.held.data_position)
            if held != one.link.held:
                one.comm.call(one.link.finish, held, reason, heard_s)
    return left


if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(message)s")
    try:
        hand_in(Path(os.environ[UNSENT]))
    except Exception as failure:
        sys.exit(report_error(failure))
    sys.exit(ExitCode.FINISHED)
