"""Sends the syncer the model that a training leaves, if that is not the one that was trained."""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection

from torch import Tensor

from dd_lightning.errors import some_names
from dd_lightning.learner.checks.last_weights import Uploaded
from dd_lightning.learner.exchange.last_download import LastDownload
from dd_lightning.learner.session import SLICE_S, LearnerSession
from dd_lightning.learner.shards import full_shape, is_sharded
from dd_lightning.learner.state.entries import Entries, is_plain
from dd_lightning.protocol.delivery.last_download import DownloadingLink
from dd_lightning.protocol.learner_link import ATTACHED
from dd_lightning.protocol.messages import Extra, ResultWanted
from dd_lightning.protocol.model.fates import Fate
from dd_lightning.protocol.model.result import ResultSender
from dd_lightning.transport.extra import record_of
from dd_lightning.transport.extra_state import record_of_state
from dd_lightning.transport.result import pack

log = logging.getLogger(__name__)

NOT_UPLOADED = (
    "%s changed after this learner's last upload: `dd-lightning export` and `load_global` give "
    "the trained model, without this change. To keep it, save this learner's model."
)
NOT_SENT = (
    "the model that this training leaves is not the merged one, and the syncer has not taken it: "
    "`dd-lightning export` lacks it. To keep it, save this learner's model."
)


class Result:
    """Made on rank 0 after the last upload. The connection stays until `drop` or `close`.

    Args:
        uploaded: knows what the module held after the last upload.
        was_replaced: other weights had taken the place of the trained ones before that upload.

    Attributes:
        is_put_off: it is handed in after the learner has left, and must then be closed.
    """

    def __init__(
        self,
        session: LearnerSession,
        download: LastDownload,
        uploaded: Uploaded,
        was_replaced: bool,
    ) -> None:
        self.uploaded = uploaded
        self.is_put_off = False
        self._session = session
        self._download = download
        self._syncer = session.syncers[0]
        self._was_replaced = was_replaced
        self._trained = self._syncer.values.covered - self._syncer.values.constants

    def hand_in(self, keep_ranks_waiting: Callable[[], None] | None = None) -> None:
        """Upload the model if the script has changed it, and the syncer wants this learner's.

        Args:
            keep_ranks_waiting: given inside `Group.section`, where shards can be gathered.
        """
        changed = self.uploaded.run(self.uploaded.changed) or []
        if not (changed or self._was_replaced):
            return
        entries = self.uploaded.entries
        tensors = {name: entries.find(name) for name in {*entries.by_name, *changed}}
        plain = {
            name: tensor
            for name, tensor in tensors.items()
            if tensor is not None and is_plain(tensor) and not tensor.is_meta
            if keep_ranks_waiting or not is_sharded(tensor)
        }
        if lost := [name for name in changed if name not in plain]:  # it is another kind of model
            log.warning(NOT_UPLOADED, some_names(lost))
            return

        def read(name: str) -> Tensor:
            return self._syncer.values.whole_named(name) if is_sharded(plain[name]) else plain[name]

        sender = ResultSender(*pack(self._records(entries, plain, changed), read))
        if not self._send(sender, keep_ranks_waiting or (lambda: None)):
            log.warning(NOT_SENT)

    def drop(self) -> None:
        """Let the connection end, unless the global weights are still coming over it."""
        if isinstance(link := self._syncer.link, DownloadingLink):
            self._syncer.comm.call(link.stay_no_longer)

    def close(self) -> None:
        """End the session that the learner has left open for this."""
        self.drop()
        if not self._download.goes_on:
            self._session.close("finished")

    def _records(
        self, entries: Entries, tensors: dict[str, Tensor], changed: Collection[str]
    ) -> list[Extra]:
        """Describe all of the model but its frozen parameters, which the export finds as usual."""
        moved = self._trained.union(changed)
        records = [
            record_of(name, Fate.OWN, "", tensor, full_shape(tensor))
            for name, tensor in sorted(tensors.items())
            if name in moved or tensor.requires_grad or not entries.by_name[name].is_parameter
        ]
        records += [Extra(name, Fate.TIED, same_as=to) for name, to in entries.tied.items()]
        owners = entries.extra_states
        return records + [record_of_state(name, owners[name].get_extra_state()) for name in owners]

    def _send(self, sender: ResultSender, keep_waiting: Callable[[], None]) -> bool:
        """Return whether the syncer has all that it wants, and give up after `timeouts.flush`
        without progress."""
        syncer = self._syncer
        comm = syncer.comm
        timeouts = syncer.config.timeouts
        moved_s = comm.now()
        ask_s = moved_s
        while syncer.is_released and syncer.link.phase == ATTACHED and not sender.is_done:
            if comm.now() >= moved_s + timeouts.flush:
                break
            parts = []
            if comm.now() >= ask_s:
                parts = sender.ask()
                ask_s = comm.now() + timeouts.heartbeat
            elif (delivery := syncer.next(SLICE_S)) and isinstance(delivery.message, ResultWanted):
                before = sender.confirmed
                parts = sender.heard(delivery.message)
                if sender.confirmed > before:
                    moved_s = comm.now()
                    ask_s = moved_s + timeouts.heartbeat
            elif delivery and syncer.lacking:
                syncer.take(delivery)
            for part in parts:
                syncer.say(part)
            keep_waiting()
        return sender.is_done
