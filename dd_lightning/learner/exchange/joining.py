"""Makes a learner's session: its `Join`, and its attachment to the run."""

from __future__ import annotations

import json
import os
import socket
import sys
import warnings
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from torch import nn

from dd_lightning.algorithm.sums import keep_from_forks
from dd_lightning.host.gpus import about_unusable_gpus
from dd_lightning.hub_models.pretrained_files import pack
from dd_lightning.learner.adapter import Adapter
from dd_lightning.learner.attachment import Attachment
from dd_lightning.learner.checks.ranks import require_same_tensors
from dd_lightning.learner.comm import Runtime, SocketRuntime
from dd_lightning.learner.data.slots import check_promise, wanted_slot
from dd_lightning.learner.errors import CheckpointRefused
from dd_lightning.learner.exchange import saved_weights
from dd_lightning.learner.exchange.meaning import meaning_of, tokenizer_of
from dd_lightning.learner.group import Group
from dd_lightning.learner.group_session import FollowingSession, LeadingSession, Session
from dd_lightning.learner.session import LearnerSession
from dd_lightning.learner.values import GroupValues, ModelValues
from dd_lightning.protocol.accounts import in_batches
from dd_lightning.protocol.cuts import CutLink, join_of_cut
from dd_lightning.protocol.delivery.last_download import DownloadingLink
from dd_lightning.protocol.donations import StateLink
from dd_lightning.protocol.header_bytes import checksum
from dd_lightning.protocol.learner_link import LearnerLink
from dd_lightning.protocol.messages import Join
from dd_lightning.protocol.model.model_files import FilesLink
from dd_lightning.scheduler import RUN_CONFIG
from dd_lightning.settings.masking import mask
from dd_lightning.version import __version__


@dataclass(slots=True)
class Joining:
    """Builds and opens the session with which one rank joins a run.

    Args:
        restored: the learner's part of the checkpoint that was loaded; empty without one.
        wants_state: whether to ask for another learner's optimizer state.
        optimizers: the optimizers that exist so far.
        bound: what ends the learner's loop, as in `Join`.
        start_step: the steps of a training outside the run that the learner continues.
        is_refit: whether this script has finished a training before.
    """

    module: nn.Module
    adapter: Adapter
    group: Group | None
    restored: Mapping[str, Any]
    max_steps: int | None
    wants_state: bool
    takeover: bool
    optimizers: Sequence[Any] = ()
    bound: str = ""
    start_step: int = 0
    is_refit: bool = False
    _files: bytes = b""  # of the model, on rank 0

    def open(self) -> Session:
        """Join the run, and return the session once the syncer has admitted the learner.

        Raises:
            CannotTakePart: no syncer was reached in time, or it refused.
        """
        session = self._make_session()
        try:
            session.open()
            assert session.welcome is not None  # it is admitted
            check_promise(self.adapter.options, session.welcome)
        except BaseException as error:
            session.close(f"{type(error).__name__} while joining")
            run_id = self.restored.get("run_id")
            if isinstance(error, ConnectionError) and run_id and run_id in str(error):
                raise CheckpointRefused(
                    f"{error}. Its checkpoint is of run {run_id}: to take part in another one, "
                    "move the old checkpoints away, or load the weights alone (without ckpt_path, "
                    "resume_from_checkpoint or load_state_dict of the learner). To continue a run "
                    "of `run` or `launch`: dd-lightning launch hydra.run.dir=ITS_FOLDER "
                    "launcher.resume=last"
                ) from error
            raise
        return session

    @property
    def _runtime(self) -> Runtime:
        return self.adapter.runtime or SocketRuntime(self.adapter.options.identity.key)

    @property
    def batch_size(self) -> int:
        """The samples in a micro-batch of all ranks together, or 0 if that is unknown."""
        return (self.adapter.options.batch_size or 0) * (self.group.size if self.group else 1)

    @property
    def _data_position(self) -> int:
        """The checkpoint's position in the data, in batches of today's size."""
        batches, size = (int(self.restored.get(key, 0)) for key in ("data_position", "batch_size"))
        return in_batches(batches * size, self.batch_size) if size and self.batch_size else batches

    def _make_session(self) -> Session:
        group = self.group
        values = self._make_values()
        if group is not None:
            require_same_tensors(values.infos, group)
        if group is not None and not group.leads:
            following = FollowingSession(values, group, self._runtime.now, self._data_position)
            following.bound = self.bound
            return following
        if self.adapter.runtime is None:
            keep_from_forks()  # a loader's workers would keep every old version of the weights
            if problem := about_unusable_gpus():
                warnings.warn(problem, stacklevel=2)
        self._files = pack(self.module, tokenizer_of(self.adapter.options, self.module))
        join = self._join_message(values)
        part = self.restored["cut"] if join.cut else None
        syncer = self._attach(join, values, part)
        if group is not None:
            return LeadingSession(syncer, group)
        return LearnerSession(syncer, lambda: self.adapter.stop.told)

    def _make_values(self) -> Any:
        """Make the access to the model's tensors: `ModelValues` or `GroupValues`."""
        if self.group is None:
            return ModelValues(self.module, self.optimizers)
        return GroupValues(self.module, self.group, self.adapter.root, optimizers=self.optimizers)

    def _attach(
        self, join: Join, values: ModelValues, part: Mapping[str, Any] | None
    ) -> Attachment:
        """Make the attachment to the syncer, without connecting yet."""
        options = self.adapter.options
        states = StateLink(join.wants_state)
        # a simulated or replayed learner has no script that could ask for the global weights
        link = (LearnerLink if self.adapter.runtime else DownloadingLink)(
            join,
            now=self._runtime.now(),
            address=options.identity.syncer,
            connect_timeout_s=options.connect_timeout_s,
            via=options.identity.via,
            plugins=(states, CutLink(), FilesLink(self._files)),
        )
        if isinstance(link, DownloadingLink):
            link.stays = True
        comm = self._runtime.make_comm(link, values.infos)
        comm.traffic.keeps_theta = self.adapter.keeps_global
        comm.staging = values.staging
        attachment = Attachment(comm, states, values, part)
        attachment.saved_digest = self.restored.get(saved_weights.DIGEST, "")
        return attachment

    def _join_message(self, values: ModelValues) -> Join:
        options = self.adapter.options
        restored = self.restored
        step = int(restored.get("step", 0))
        held: dict[str, Any] = {"step": step}
        if "cut" in restored and restored["learner"] == options.identity.learner:
            held = join_of_cut(restored["cut"]["ledger"])
            held |= {"cut": restored["cut"]["id"], "former": restored["incarnation"]}
        return Join(
            learner=options.identity.learner,
            incarnation=self._runtime.incarnation(),
            number=0,
            release=__version__,
            can_compare=True,
            takeover=self.takeover,
            is_refit=self.is_refit,
            run_id=str(restored.get("run_id", "")),
            tensors=values.infos,
            dtype=values.main_dtype,
            **held,
            start_step=int(restored.get("start_step", self.start_step)),
            state_from="checkpoint" if restored else "cold",
            state_step=step,
            saved=saved_weights.offer(restored, options.identity.learner),
            state_epoch=int(restored.get("epoch", 0)),
            wants_state=self.wants_state,
            data_position=self._data_position,
            batch_size=self.batch_size,
            skips=True,
            data_slot=wanted_slot(options),
            meaning=meaning_of(self.module, options),
            settings=_checksums(options.settings),
            may_differ=options.may_differ,
            has_files=bool(self._files),
            strategy=self.adapter.name,
            ranks=1 if self.group is None else self.group.size,
            max_steps=self.max_steps,
            bound=self.bound,
            host=socket.gethostname(),
            pid=os.getpid(),
            gpu_memory_gb=values.gpu_memory_gb,
            uses_adam=all(
                "betas" in group
                for optimizer in self.optimizers
                for group in optimizer.param_groups
            ),
        )


def _checksums(settings: Mapping[str, Any] | None) -> dict[str, str]:
    """Return `Join.settings`. The only setting of a launched script is its command line."""
    if settings is None:
        settings = {"task.arguments": sys.argv[1:]} if RUN_CONFIG in os.environ else {}
    return {
        key: checksum(json.dumps(value, default=str).encode())[:8]
        for key, value in mask(dict(settings)).items()
    }
