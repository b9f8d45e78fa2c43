"""The user's options for a learner, which are the same for every training loop."""

from __future__ import annotations

import json
import os
import re
import shlex
import socket
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import timedelta
from pathlib import Path
from typing import Any

from dd_lightning.errors import SettingError
from dd_lightning.learner.errors import NotARun
from dd_lightning.transport.keys import load_dial_keys

DATA_MODES = ("auto", "shard", "seed", "none", "live")
CHOICES = {
    "own_order": ("auto", True, False),
    "start_weights": ("auto", "global", "script"),
    "start_epoch": ("auto", "run", "zero"),
    "prepare_data": ("auto", "once", "each"),
}
_ADDRESS = re.compile(r"^tcp://(\[[0-9a-fA-F:]+\]|[^\s:/\[\]]+):(\d{1,5})$")


@dataclass(frozen=True, slots=True)
class Identity:
    """The syncer's address, and the id and key with which this learner connects to it."""

    syncer: str  # tcp://HOST:PORT, of several syncers with commas, or the run's folder; or ""
    learner: str
    via: str  # the proxy that the address belongs to, "" for none
    key: str = ""  # path of its key file, "" for the user's own key


@dataclass(frozen=True, slots=True)
class Options:
    """The arguments that all training loops share; `Learner` describes them."""

    identity: Identity
    data: str = "auto"
    tokens: Callable[[Any], int] | None = None
    connect_timeout_s: float = 60.0
    takeover: bool = False
    data_slot: int | None = None
    own_randomness: bool = True
    prefix: str = ""
    skip_to: Callable[[int], None] | None = None
    tokenizer: Any = None
    meaning: Mapping[str, Any] | None = None
    may_differ: tuple[str, ...] = ()
    sets_rates: bool = False
    batch_size: int | None = None
    settings: Mapping[str, Any] | None = None  # of a task, as far as a resume can change them
    own_order: bool | str = "auto"
    start_weights: str = "auto"
    start_epoch: str = "auto"
    prepare_data: str = "auto"

    @property
    def deals(self) -> bool:
        """Whether the syncer is to deal the samples of the script's loaders."""
        return self.data == "shard" or (self.data in ("auto", "seed") and bool(self.own_order))

    def for_copies(self) -> Options:
        """Return the options without the user's functions and objects, which may not pickle."""
        return replace(self, tokens=None, skip_to=None, tokenizer=None, meaning=None)

    def require_syncer(self) -> None:
        """Raise NotARun if no syncer is named. Only a training needs one."""
        if not self.identity.syncer:
            raise _no_syncer()

    def named(self, learner: str) -> Options:
        """Return the options with another learner's id."""
        return replace(self, identity=replace(self.identity, learner=learner))

    @classmethod
    def of(
        cls,
        syncer: str | None = None,
        learner: str | int | None = None,
        *,
        key: str | None = None,
        data: str = "auto",
        connect_timeout: float | timedelta = 60.0,
        may_differ: str | Sequence[str] = (),
        **others: Any,
    ) -> Options:
        """Build and check the options from a user's arguments and the environment.

        Raises:
            ValueError: an argument that is not allowed.
        """
        seconds = connect_timeout
        if isinstance(seconds, timedelta):
            seconds = seconds.total_seconds()
        if not seconds > 0:
            raise SettingError(f"connect_timeout is {connect_timeout!r}; allowed: seconds above 0.")
        seconds = max(seconds, float(os.environ.get("DD_CONNECT_TIMEOUT") or 0))  # a launcher's
        identity = identify(syncer, learner, key, needs_syncer=False)
        if data not in DATA_MODES:
            raise SettingError(
                f"data is {data!r}; allowed: {' | '.join(DATA_MODES)}. Use seed to keep whole "
                "epochs, shard to divide a stream too, and none to leave the loader alone."
            )
        for name, allowed in CHOICES.items():
            if others.get(name, "auto") not in allowed:
                choices = " | ".join(map(repr, allowed))
                raise SettingError(f"{name} is {others[name]!r}; allowed: {choices}.")
        if (size := others.get("batch_size")) is not None and not is_batch_size(size):
            raise SettingError(f"batch_size is {size!r}; allowed: an integer >= 1.")
        others["may_differ"] = _patterns(may_differ or os.environ.get("DD_MAY_DIFFER", ""))
        return cls(identity, data, connect_timeout_s=float(seconds), **others)


def is_batch_size(value: object) -> bool:
    """Return whether the value can be a number of samples."""
    return type(value) is int and value >= 1


def check_codec(codec: object) -> None:
    """Refuse a codec class other than the one in the site's file (DD_CODEC). This keeps the syncer
    from choosing a class for a site to import."""
    expected = os.environ.get("DD_CODEC")
    if expected and not isinstance(codec, str) and codec != json.loads(expected):
        raise SettingError(
            f"the syncer's algorithm.codec is {codec!r}; allowed: {expected}, as in this site's "
            "file. Copy that file again."
        )


def _patterns(given: str | Sequence[str]) -> tuple[str, ...]:
    parts = given.split(",") if isinstance(given, str) else given
    if not isinstance(parts, Sequence) or not all(
        isinstance(part, str) and len(part) <= 200 for part in parts
    ):
        raise SettingError(
            f"may_differ is {given!r:.100}; allowed: names of fields or patterns, as "
            '"config.rope_theta,tokenizer.*".'
        )
    return tuple(part.strip() for part in parts if part.strip())


def _no_syncer() -> NotARun:
    script = shlex.quote(Path(sys.argv[0]).name or "train.py")
    return NotARun(
        f"No syncer is named, so there is nothing to take part in: `dd-lightning run {script}` "
        "starts one, with two learners; or set DD_SYNCER to the address that `dd-lightning "
        "syncer` prints."
    )


def identify(
    syncer: str | None, learner: str | int | None, key: str | None, needs_syncer: bool = True
) -> Identity:
    """Take the identity from the arguments, or else from DD_SYNCER, DD_LEARNER, DD_KEY and DD_VIA.
    The default id is the host's name, which stays the same after a restart.

    Raises:
        NotARun: no usable address.
        ValueError: no usable key file or id.
    """
    address = syncer or os.environ.get("DD_SYNCER", "")
    if needs_syncer and not address:
        raise _no_syncer()
    matches = [_ADDRESS.match(part) for part in address.split(",") if address]
    if address and "://" not in address and Path(address).is_dir():
        address = str(Path(address).absolute())
    elif any(match is None or not 0 < int(match.group(2)) < 65536 for match in matches):
        raise NotARun(
            f"syncer is {address!r}; allowed: tcp://HOST:PORT as `dd-lightning syncer` prints it, "
            "port 1 to 65535 (of several syncers with commas between them), or a run folder."
        )
    key = str(key or os.environ.get("DD_KEY", ""))
    if key:
        load_dial_keys(Path(key))  # what is wrong with it shows now, not at the first connection
    if learner is None:
        learner = os.environ.get("DD_LEARNER") or socket.gethostname()
    name = str(learner)
    if not 1 <= len(name) <= 200 or not name.isprintable():
        raise SettingError(
            f"learner is {name[:50]!r}; allowed: an id of 1 to 200 printable characters, the same "
            "after a restart (learner=... or DD_LEARNER)."
        )
    return Identity(address, name, os.environ.get("DD_VIA", ""), key)
