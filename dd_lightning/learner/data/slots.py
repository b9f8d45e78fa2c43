"""A learner's data slot, asked of the syncer before there is a model to join with."""

from __future__ import annotations

import dataclasses
import logging
from collections.abc import Callable
from typing import Any

from dd_lightning.learner.comm import Runtime, SocketRuntime
from dd_lightning.learner.data.preparing import note_own
from dd_lightning.learner.data.sharding import DataSlot
from dd_lightning.learner.errors import CannotTakePart
from dd_lightning.learner.group import of_rank_zero
from dd_lightning.learner.options import Identity, Options
from dd_lightning.protocol.data.slot_link import SlotLink
from dd_lightning.protocol.messages import Join, SlotGiven, Welcome

log = logging.getLogger(__name__)
POLL_S = 0.2
ASK_AGAIN_S = 2.0  # for a slot that is known: only a new run at that address could change it
_KNOWN: dict[Identity, SlotGiven] = {}  # the latest slots of this process's learners
_PROMISED: dict[Identity, SlotGiven] = {}  # to this process's learners, until they join


def data_slot(
    syncer: str | None = None, learner: str | int | None = None, **options: Any
) -> DataSlot:
    """Ask the syncer for this learner's fixed part, in a script that divides its data itself::

        slot = dd_lightning.data_slot()
        files = files[slot.index :: slot.count]   # or: loader = slot.shard(loader)

    You can call this before you build the model, since it does not join the run. If
    `torch.distributed` is initialized, call it on all ranks. If the training counts epochs, also
    pass `data="none"` to the strategy or the `Learner`, so that they are not divided again.

    The arguments are those of `Learner`. If the syncer is gone, as after the run's end, a process
    gets the slot that it had before.

    Raises:
        CannotTakePart: No syncer answered in time.
    """
    note_own()
    asked = Options.of(syncer, learner, **options)
    return _promise(asked, lambda: _ask_or_recall(asked))


def ask_slot(options: Options, runtime: Runtime | None = None) -> DataSlot:
    """Ask the syncer for the data slot of the learner with these options, and remember it."""
    return _promise(options, lambda: _ask(options, runtime or SocketRuntime(options.identity.key)))


def _promise(options: Options, ask: Callable[[], SlotGiven]) -> DataSlot:
    options.require_syncer()
    given = _PROMISED[options.identity] = _KNOWN[options.identity] = of_rank_zero(ask, SlotGiven)
    return DataSlot(given.index, given.count, given.seed, given.learners, given.divides)


def _ask_or_recall(options: Options) -> SlotGiven:
    runtime = SocketRuntime(options.identity.key)
    if (known := _KNOWN.get(options.identity)) is None:
        return _ask(options, runtime)
    wait_s = min(ASK_AGAIN_S, options.connect_timeout_s)
    try:
        return _ask(dataclasses.replace(options, connect_timeout_s=wait_s), runtime)
    except CannotTakePart:
        return known


def ask_run(options: Options) -> str:
    """Ask the syncer for the id of its run. One rank may call it alone."""
    return _ask(options, SocketRuntime(options.identity.key)).run_id


def as_on_rank_zero(options: Options) -> Options:
    """Return the options with rank 0's id, since the default one differs between the nodes."""
    return options.named(of_rank_zero(lambda: options.identity.learner, str))


def _ask(options: Options, runtime: Runtime) -> SlotGiven:
    name = options.identity.learner
    address = options.identity.syncer
    join = Join(
        learner=name,
        incarnation=runtime.incarnation(),
        number=0,
        data_slot=wanted_slot(options),
        asks_slot=True,
    )
    link = SlotLink(
        join, now=runtime.now(), address=address, connect_timeout_s=options.connect_timeout_s
    )
    comm = runtime.make_comm(link, ())
    comm.start()
    try:
        while (answer := comm.next(POLL_S)) is None:  # the link bounds the wait
            pass
    finally:
        comm.stop(link.config.timeouts.shutdown)
    assert isinstance(answer.message, SlotGiven)  # nothing else is delivered without a join
    return answer.message


def wanted_slot(options: Options) -> int | None:
    """Return the data slot to request when the learner joins.

    This is the slot that the syncer promised earlier, or else the user's `data_slot` option. The
    learner must request a promised slot again, because a restarted syncer has forgotten it.
    """
    promised = _PROMISED.get(options.identity)
    return options.data_slot if promised is None else promised.index


def check_promise(options: Options, welcome: Welcome) -> None:
    """Remember the join's data slot. Raise CannotTakePart if the syncer promised another."""
    index = welcome.data_slot
    count = welcome.num_data_slots
    seed = welcome.config["seed"]
    _KNOWN[options.identity] = SlotGiven(
        welcome.run_id, index, count, seed, welcome.config["learners"] or 0, welcome.divides
    )
    given = _PROMISED.pop(options.identity, None)
    if given is not None and given.run_id == welcome.run_id and given.index != welcome.data_slot:
        raise CannotTakePart(
            f"this process was told data slot {given.index}, but its learner has got slot "
            f"{welcome.data_slot}, since another one was faster: start it again, with the same "
            "DD_LEARNER on all its ranks."
        )
    if given is not None and (given.index, given.count) != (index, count):
        log.warning(
            "this process was told data slot %d of %d by an earlier run, and has slot %d of %d in "
            "this one. If it has divided its data by the former, start it again",
            *(given.index, given.count, index, count),
        )
