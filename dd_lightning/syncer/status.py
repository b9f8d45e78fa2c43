"""What the syncer tells while it runs: the tape and its listeners, status.json, odd peers."""

from __future__ import annotations

import contextlib
import importlib.metadata
import json
import logging
import os
import platform
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec

from dd_lightning.files import write_atomically
from dd_lightning.protocol.messages import Answer, Query
from dd_lightning.records import TapeError
from dd_lightning.records.site_reports import REPORT, SiteReports
from dd_lightning.records.tape import MOST_WAITING_BYTES, TapeWriter, without_secrets
from dd_lightning.syncer.folder import Disk
from dd_lightning.syncer.history import CheckpointInfo
from dd_lightning.transport.syncer_channel import SyncerChannel
from dd_lightning.version import __version__

MOST_A_SECOND = 5
FRESH_S = 0.2  # a status so old is given again
MOST_SESSIONS = 64  # operators at a time
ROLLBACK = ("rollback_plan", "rollback", "rollback_result")
OF_OPERATORS = ("checkpoint", "stop", *ROLLBACK)
SAVE, END = "save", "end"  # the phases of a stop
WHAT = ("status", "last_cut", *OF_OPERATORS)
log = logging.getLogger(__name__)
RATE_S = 1.0  # bytes a second are measured over at least so long
STATUS_S = 1.0  # between two writes of status.json
RETRY_S = 0.1  # at the end of a run, while its last rows wait for space
ODD_PEER_EVERY_S = 60.0
MOST_REFUSED, REFUSED_S = 16, 3600.0  # the status shows so many refusals, for so long
MOST_ODD_PEERS = 1024  # that are remembered
PACKAGES = ("torch", "lightning", "msgspec", "pyzmq", "numpy")
Listener = Callable[[Mapping[str, Any]], None]


@dataclass(slots=True)
class _Operator:
    left: float = MOST_A_SECOND  # queries it may ask now
    asked_s: float = 0.0


class Operators:
    """Answers operators: the status at once, a checkpoint when its cut is done. Ends the run.

    Bounded, so that nobody who may ask can slow the run by asking: a session waits for one answer
    at a time, gets at most `MOST_A_SECOND`, and is closed with an error in words when it asks more.
    The status is made at most once in `FRESH_S` for all of them.

    Args:
        status: makes the status at a time.
        request_cut: as `Cuts.request`.
        request_stop: ends the run, for this reason.
        last_cut: its number.
        rollback: answers the queries of a rollback, or raises ValueError or OSError.
    """

    def __init__(
        self,
        channel: SyncerChannel,
        status: Callable[[float], dict[str, Any]],
        request_cut: Callable[[float, int], str],
        request_stop: Callable[[str], None],
        last_cut: Callable[[], int],
        sites: SiteReports | None = None,
        rollback: Callable[[Query], dict[str, Any]] | None = None,
    ) -> None:
        self.refused = 0  # queries that got no proper answer
        self._channel, self._make_status, self._last_cut = channel, status, last_cut
        self._request_cut, self._request_stop = request_cut, request_stop
        self._sites, self._rollback = sites, rollback
        self._status: dict[str, Any] = {}
        self._status_s = float("-inf")
        self._sessions: dict[str, _Operator] = {}
        self._waiting: dict[str, tuple[str, int]] = {}  # session to (cut, number of the query)
        # the queries of `dd-lightning stop` that wait for their results, by phase and session
        self.stops: dict[str, dict[str, int]] = {SAVE: {}, END: {}}

    def asked(self, session: str, query: Query, now: float) -> None:
        """A query has come."""
        objection = self._objection(session, now)
        if objection:
            self.refused += 1
            self._answer(session, query.number, error=objection)
            self.forget(session)
            self._channel.close_session(session)
        elif query.what == "status":
            if now - self._status_s >= FRESH_S:
                self._status, self._status_s = self._make_status(now), now
            self._answer(session, query.number, self._status)
        elif query.what == REPORT and self._sites is not None:
            kind, _, name = self._channel.key_name(session).partition(" ")
            try:
                answer = self._sites.take(name if kind == "learner" else "", query.body)
                self._answer(session, query.number, answer)
            except (ValueError, OSError) as error:
                self._answer(session, query.number, error=f"the report is not stored: {error}")
        elif query.what == "last_cut":
            self._answer(session, query.number, {"number": self._last_cut()})
        elif query.what in OF_OPERATORS and not self._channel.is_operator(session):
            self.refused += 1
            name = self._channel.key_name(session)
            log.warning("%s with the key of %s is refused: it is no operator's", query.what, name)
            error = (
                f"the key of {name} may not ask for a {query.what}; allowed: an operator's key "
                "(--key operator-NAME.key)"
            )
            self._answer(session, query.number, error=error)
        elif query.what == "stop" and query.body.get("phase") in (SAVE, END):
            self.stops[query.body["phase"]][session] = query.number
        elif query.what == "stop":
            self._answer(session, query.number, {"stopping": True})
            self._request_stop("an operator's stop")
        elif query.what in ROLLBACK and self._rollback is not None:
            try:
                self._answer(session, query.number, self._rollback(query))
            except (ValueError, OSError, msgspec.ValidationError) as error:
                self._answer(session, query.number, error=str(error))
        elif query.what != "checkpoint":
            self.refused += 1
            error = f"what is {query.what!r}; allowed: {' | '.join(WHAT)}"
            self._answer(session, query.number, error=error)
        elif session in self._waiting:
            error = "a checkpoint that you asked for is under way"
            self._answer(session, query.number, error=error)
        else:
            try:
                self._waiting[session] = (self._request_cut(now, query.cut), query.number)
            except ValueError as error:
                self._answer(session, query.number, error=str(error))

    def cut_ended(self, cut: str, body: Mapping[str, Any], error: str = "") -> None:
        """The cut's files are written; or `error` says why it came to nothing."""
        for session, (wanted, number) in list(self._waiting.items()):
            if wanted == cut:
                del self._waiting[session]
                self._answer(session, number, {"cut": cut, **body}, error)

    def phase_ended(self, phase: str, body: dict[str, Any], error: str = "") -> set[str]:
        """Answer the operators who wait for this phase of a stop, and return their sessions."""
        waiting, self.stops[phase] = self.stops[phase], {}
        for session, number in waiting.items():
            self._answer(session, number, body, error)
        return set(waiting)

    def forget(self, session: str) -> None:
        """The session has ended; a cut that it asked for goes on."""
        self._sessions.pop(session, None)
        self._waiting.pop(session, None)

    def _objection(self, session: str, now: float) -> str:
        """Why this session may not ask now, or ""."""
        known = self._sessions.get(session)
        if known is None:
            if len(self._sessions) >= MOST_SESSIONS:
                return f"{MOST_SESSIONS} operators are connected, which is the most; try later"
            known = self._sessions[session] = _Operator(asked_s=now)
        gained = (now - known.asked_s) * MOST_A_SECOND
        known.left, known.asked_s = min(MOST_A_SECOND, known.left + gained), now
        if known.left < 1:
            return f"asked more than {MOST_A_SECOND} times a second"
        known.left -= 1
        return ""

    def _answer(
        self, session: str, number: int, body: dict[str, Any] | None = None, error: str = ""
    ) -> None:
        self._channel.send(session, Answer(number=number, body=body or {}, error=error))


@dataclass(slots=True)
class _Traffic:
    """Over the connection of a learner's newest generation, up and down."""

    generation: int
    session: str
    total: tuple[int, int] = (0, 0)  # bytes, as last told
    rate: tuple[float, float] = (0.0, 0.0)  # bytes/s
    marked: tuple[float, int, int] | None = None  # when the rate was taken, and the total then

    def measure(self, now: float) -> None:
        """Take the rate since the last time, if that is long enough ago."""
        if self.marked is not None:
            since_s, up, down = self.marked
            if now - since_s < RATE_S:
                return
            self.rate = (
                (self.total[0] - up) / (now - since_s),
                (self.total[1] - down) / (now - since_s),
            )
        self.marked = (now, *self.total)


class StatusReport:
    """Makes the status: the core's, and what only its server can tell, such as bytes and rates.

    Args:
        core_status: the core's status at a time.
        wire_bytes: (up, down) of a session; KeyError when it is no longer known.
        odd: messages that were none of ours, and queries of operators that were refused.
    """

    def __init__(
        self,
        core_status: Callable[[float], dict[str, Any]],
        wire_bytes: Callable[[str], tuple[int, int]],
        odd: Callable[[], tuple[int, int]],
        began_s: float,
    ) -> None:
        self.checkpoint: tuple[str, float] | None = None  # file and when it was written
        self.mirror: tuple[str, float] | None = None  # likewise, of the one that is mirrored
        self.has_mirror = False
        self.history: list[CheckpointInfo] = []
        self.merges, self.merged_s = 0, began_s  # in this start, and when the last one was
        self._core_status, self._wire_bytes, self._odd = core_status, wire_bytes, odd
        self._began_s = began_s
        self._traffic: dict[str, _Traffic] = {}  # by learner
        self._up = self._down = 0  # bytes over all learners' connections of this start
        self._refused: dict[str, tuple[str, float]] = {}  # by who it was: the reason and its time

    def refused(self, who: str, reason: str, now: float) -> None:
        """Show that a learner or a host was refused, until that learner is welcomed."""
        self._refused.pop(who, None)
        self._refused = dict([*self._refused.items(), (who, (reason, now))][-MOST_REFUSED:])

    def refused_host(self, host: str, reason: str, now: float) -> None:
        """Show that somebody without a name was refused, until a learner joins from that host."""
        self.refused(f"a connection from {host}", reason, now)

    def admitted_host(self, host: str) -> None:
        self._refused.pop(f"a connection from {host}", None)

    def attached(self, learner: str, generation: int, session: str) -> None:
        """A learner was welcomed."""
        self._refused.pop(f"learner {learner}", None)
        before = self._traffic.get(learner)
        counted = before.total if before and before.session == session else (0, 0)
        self._traffic[learner] = _Traffic(generation, session, counted)

    def bytes_of(self, learner: str, generation: int) -> tuple[int, int]:
        """(up, down) of that generation's connection; of one that ended, the last that was told."""
        found = self._traffic.get(learner)
        if found is None or found.generation != generation:
            return (0, 0)
        with contextlib.suppress(KeyError):
            up, down = self._wire_bytes(found.session)
            self._up += up - found.total[0]
            self._down += down - found.total[1]
            found.total = (up, down)
        return found.total

    def status(self, now: float) -> dict[str, Any]:
        """Plain JSON values."""
        status = self._core_status(now)
        for forgotten in self._traffic.keys() - status["learners"].keys():
            del self._traffic[forgotten]
        for learner, row in status["learners"].items():
            up, down = self.bytes_of(learner, row["generation"])
            up_s, down_s = 0.0, 0.0
            if learner in self._traffic:
                self._traffic[learner].measure(now)
                up_s, down_s = self._traffic[learner].rate
            row |= {"bytes_up": up, "bytes_down": down}
            row |= {"bytes_up_per_s": up_s, "bytes_down_per_s": down_s}
        malformed, refused = self._odd()
        return status | {
            "uptime_s": now - self._began_s,
            "bytes_up": self._up,
            "bytes_down": self._down,
            "malformed": malformed,
            "refused_queries": refused,
            "refused": [
                {"who": who, "reason": reason, "age_s": now - at_s}
                for who, (reason, at_s) in self._refused.items()
                if now < at_s + REFUSED_S
            ],
            "merges_of_start": self.merges,
            "merge_age_s": now - self.merged_s,
            "checkpoint": _aged(self.checkpoint, now),
            "checkpoints": msgspec.to_builtins(self.history),
            "mirror": _aged(self.mirror, now) if self.has_mirror else None,
        }


def _aged(written: tuple[str, float] | None, now: float) -> dict[str, Any]:
    file, written_s = written or (None, None)
    return {"file": file, "age_s": None if written_s is None else now - written_s}


class TapeFeed:
    """Writes events to the tape, then hands each to the listeners (Aim). What a full disk does to
    the tape: `TapeWriter`."""

    def __init__(self, tape: TapeWriter, listeners: Sequence[Listener] = ()) -> None:
        self._tape = tape
        self._listeners = tuple(listeners)
        self._is_refused = False  # and it was said

    def write(self, event: str, t_s: float, fields: Mapping[str, Any]) -> None:
        """Append an event; a `t_s` among the fields (an arrival's) comes before the one given."""
        fields = without_secrets(fields)
        t_s = fields.pop("t_s", t_s)
        self._tape.write(event, t_s, **fields)
        for listener in self._listeners:
            listener({"event": event, "t_s": t_s, **fields})
        self._say_if_refused(t_s)

    def warn(self, text: str, t_s: float) -> None:
        """To the log and the tape."""
        log.warning("%s", text)
        self.write("warning", t_s, {"text": text})

    def _say_if_refused(self, t_s: float) -> None:
        error = self._tape.error
        if error is not None and not self._is_refused:
            self._is_refused = True
            self.warn(
                f"the event log cannot be written ({error.strerror}): its rows wait in memory, up "
                f"to {MOST_WAITING_BYTES >> 20} MiB, and are lost if the syncer dies before they "
                "are written. Free space in the run's folder.",
                t_s,
            )
        self._is_refused = error is not None

    def flush(self) -> bool:
        """Write what a full disk has refused before; whether nothing waits any more."""
        return not self._is_refused or self._tape.flush()

    def finish(self, timeout_s: float) -> None:
        """The last row was written: it reaches the file within `timeout_s`.

        Raises:
            TapeError: it does not; the tape is whole up to the first row that waits.
        """
        until = time.monotonic() + timeout_s
        while not self.flush():
            if time.monotonic() >= until:
                raise TapeError(
                    f"the last {self._tape.num_waiting} rows of the event log are lost: "
                    f"{self._tape.error}. What is there is whole; the run's end is not on it."
                )
            time.sleep(RETRY_S)

    def sync(self) -> None:
        """Force what was written to the disk; from any thread. Raises OSError."""
        self._tape.sync()


class StatusFile:
    """`status.json`, rewritten in one rename at most once in `STATUS_S`. On a full disk the one
    before it stays; nothing of the run is lost by that."""

    def __init__(
        self,
        path: Path,
        warn: Callable[[str, float], None] = lambda text, t_s: None,
        disk: Disk | None = None,
    ) -> None:
        self._path, self._warn = path, warn
        self._disk = disk or Disk()
        self._due_s = 0.0
        self._is_refused = False

    def due(self, now: float) -> bool:
        """Whether it is time to write."""
        return now >= self._due_s

    def write(self, status: Mapping[str, Any], now: float) -> None:
        """Write now."""
        self._due_s = now + STATUS_S
        try:
            self._disk.check()
            write_atomically(self._path, json.dumps(status), fsync=False)
        except OSError as error:
            if not self._is_refused:
                self._warn(
                    f"{self._path.name} cannot be written ({error.strerror}): what it shows is "
                    "old. Free space in the run's folder.",
                    now,
                )
            self._is_refused = True
        else:
            self._is_refused = False


class UnknownPeers:
    """Counts what strangers send; one line per peer and minute in the log and on the tape."""

    def __init__(self, feed: TapeFeed) -> None:
        self._feed = feed
        self._peers: dict[str, tuple[float, int]] = {}  # when the last line was, and how many since
        self.total = 0

    def saw(self, peer: str, reason: str, now: float) -> None:
        """`peer` (a host, or HOST:PORT) sent something that is no message of ours."""
        self.total += 1
        host, colon, port = peer.rpartition(":")
        # a port is new at every connection: a health check would be a new peer each time
        peer = host if colon and port.isdecimal() else peer
        said_s, count = self._peers.pop(peer, (float("-inf"), 0))
        count += 1
        if now - said_s >= ODD_PEER_EVERY_S:
            log.warning("%d refused from %s: %s", count, peer, reason)
            self._feed.write("refused", now, {"reason": reason, "count": count})
            said_s, count = now, 0
        self._peers[peer] = (said_s, count)
        if len(self._peers) > MOST_ODD_PEERS:
            del self._peers[next(iter(self._peers))]  # which was silent longest


def package_versions() -> dict[str, str]:
    """Python's and the packages' that a result depends on."""
    found = {"python": platform.python_version()}
    for name in PACKAGES:
        try:
            found[name] = importlib.metadata.version(name)
        except importlib.metadata.PackageNotFoundError:
            found[name] = "source"
    return found | {"dd-lightning": __version__}


def without_paths(value: Any) -> Any:
    """The values with absolute paths cut to their last part: a tape names no folders."""
    if isinstance(value, Mapping):
        return {key: without_paths(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [without_paths(item) for item in value]
    if isinstance(value, str) and os.path.isabs(value):
        return os.path.basename(value.rstrip("/"))
    return value
