"""The global weights after the last step, which may still be on their way to a thin site."""

from __future__ import annotations

import atexit
from collections.abc import Mapping

import torch.distributed as dist
from torch import Tensor

from dd_lightning.learner.announcement import tell
from dd_lightning.learner.group import Group
from dd_lightning.learner.group_session import Session
from dd_lightning.learner.options import Identity
from dd_lightning.learner.session import LearnerSession

_OPEN: dict[Identity, LearnerSession] = {}  # sessions that outlive their training


class LastDownload:
    """Takes over a finished session for as long as that downloads the global weights."""

    def __init__(self, session: Session, group: Group | None, identity: Identity) -> None:
        self._weights = session.theta
        self._group = group
        self._identity = identity
        self._session: LearnerSession | None = None
        lacks_fragments = any(syncer.lacking for syncer in session.syncers)
        if isinstance(session, LearnerSession) and lacks_fragments:
            self._session = _OPEN[identity] = session

    @property
    def goes_on(self) -> bool:
        """Whether the session has to stay open."""
        return self._session is not None

    @staticmethod
    def end_earlier(identity: Identity) -> None:
        """End the download that an earlier training of this learner has left open."""
        if (session := _OPEN.pop(identity, None)) is not None:
            session.close("finished")

    def weights(self) -> Mapping[str, Tensor]:
        """Wait for the global weights, and return them on rank 0. All ranks call it."""
        group = self._group
        if group is None or not dist.is_initialized():
            self._wait()
        elif group.leads:
            with group.section(lambda: (0, 0)):
                self._wait()
        else:
            group.follow(lambda _: None)
        return self._weights

    def _wait(self) -> None:
        if (session := self._session) is not None:
            tell("load_global waits for the global weights to come over a thin link")
            self._weights = session.wait_for_theta()
            self._session = None
            if _OPEN.get(self._identity) is session:
                self.end_earlier(self._identity)


@atexit.register
def _end_all() -> None:
    for identity in list(_OPEN):
        LastDownload.end_earlier(identity)
