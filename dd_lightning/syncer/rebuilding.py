"""Rebuilds a run whose syncer has lost all checkpoints (`--resume --from-learners`).

The syncer first only listens, until a learner that holds the run's weights tries to join. That
learner's message gives the run's id and settings. The syncer then starts with these, and takes the
global weights from such a learner.
"""

from __future__ import annotations

import contextlib
import dataclasses
import logging
import time
from collections.abc import Callable, Iterable, Mapping
from typing import Any

import msgspec

from dd_lightning.errors import SettingError
from dd_lightning.protocol.admission import MOST_EPOCHS
from dd_lightning.protocol.config import SyncerConfig
from dd_lightning.protocol.messages import Answer, Join, Query
from dd_lightning.syncer.folder import RunLock
from dd_lightning.syncer.resuming import continued, overlay
from dd_lightning.syncer.runtime import SyncerRuntime
from dd_lightning.syncer.settings import SyncerSettings, check_config
from dd_lightning.transport.frames import Arrival
from dd_lightning.transport.syncer_channel import SyncerChannel

log = logging.getLogger(__name__)
POLL_S = 0.25
# Values of `Join.weights_from`.
LIVING = "self"
RESTARTED = "checkpoint"
WAITING = "the syncer has no checkpoint, and waits for a learner that holds the run's weights"
# what a learner may tell; not how the syncer listens, or which part it has
TOLD = ("algorithm", "timeouts", "learners", "max_steps", "budget_tokens", "seed",
        "checkpoint_every_s", "checkpoint_keep", "checkpoint_history", "keep_every_tokens",
        "keep_at_steps", "mirror_every_s")  # fmt: skip


def ask_learners(settings: SyncerSettings, announce: Callable[[str], None]) -> SyncerSettings:
    """Wait for a learner that holds the run's weights, and return the settings to rebuild the run.

    Args:
        announce: is given the address, once learners can come.

    Raises:
        TimeoutError: none came within `timeouts.resume`.
        ValueError: a setting that was given is not the learners'.
    """
    with contextlib.ExitStack() as close:
        close.callback(RunLock(settings.run_dir / "syncer", claim=False).release)
        config = msgspec.structs.replace(settings.config, run_id="unknown")
        listening = SyncerRuntime().listen(settings, config, close)
        announce(listening.address)
        if listening.caution:
            log.warning(listening.caution)
        log.info(WAITING)
        join = _best_join(listening.channel, settings.config)
    config = settings.config
    given = settings.given
    if isinstance(join.config.get("algorithm"), dict):
        told = {name: join.config[name] for name in TOLD if name in join.config}
        told["algorithm"] = _without_classes(told["algorithm"], given.get("algorithm") or {})
        before = overlay(SyncerConfig().to_dict(), told)
        config = check_config(continued(before, given))
        given = config.to_dict()
    return dataclasses.replace(
        settings,
        listen=listening.address,
        config=msgspec.structs.replace(config, run_id=join.run_id or config.run_id),
        given=given,
        least_epoch=max(settings.least_epoch, join.epoch + 1),
        weights_from=(LIVING,) if join.weights_from == LIVING else (LIVING, RESTARTED),
    )


def _best_join(channel: SyncerChannel, config: SyncerConfig) -> Join:
    """Wait for learners, and return the `Join` of the first one that has kept running.

    A learner that was restarted from its checkpoint has older weights. Its `Join` is returned only
    if no better one comes within `timeouts.rejoin`.
    """
    best = None
    until_s = time.monotonic() + config.timeouts.resume
    while time.monotonic() < until_s:
        for join in _joins(channel):
            is_of_run = not config.run_id or join.run_id in ("", config.run_id)
            if is_of_run and join.weights_from == LIVING and join.epoch + 1 < MOST_EPOCHS:
                return join
            if is_of_run and join.weights_from == RESTARTED and best is None:
                best = msgspec.structs.replace(join, epoch=0)
                until_s = time.monotonic() + config.timeouts.rejoin
    if best is None:
        raise TimeoutError(
            f"no learner that holds weights of the run has come within timeouts.resume = "
            f"{config.timeouts.resume:g} s. Listen where the learners dial (--listen), or start "
            "one with ckpt_path='last'; then try again."
        )
    return best


def _joins(channel: SyncerChannel) -> Iterable[Join]:
    for event in channel.poll(POLL_S):
        if isinstance(event, Arrival) and isinstance(event.message, Join):
            yield event.message
        elif isinstance(event, Arrival) and isinstance(event.message, Query):
            channel.send(event.session, Answer(number=event.message.number, error=WAITING))


def _without_classes(told: Mapping[str, Any], given: Mapping[str, Any]) -> dict[str, Any]:
    """Return a learner's settings, with each class replaced by the one given to the syncer.

    No learner may choose code for the syncer to import, so a class that was not given raises
    SettingError.
    """
    classes = [name for name, value in told.items() if "'_target_'" in repr(value)]
    for name in classes:
        if name not in given:
            raise SettingError(
                f"algorithm.{name} of the run is {told[name]!r}; a class is not taken on a "
                "learner's word. Give that setting again."
            )
    return {name: given[name] if name in classes else value for name, value in told.items()}
