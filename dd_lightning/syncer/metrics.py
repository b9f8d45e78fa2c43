"""`--metrics HOST:PORT`: the run's status as Prometheus' `/metrics`, and `/healthz`.

Both answer from the status that the server thread publishes once a second, so no scrape can slow a
merge. `docs/deploy/` has alert rules and a dashboard for them.
"""

from __future__ import annotations

import json
import socket
import socketserver
import sys
import threading
import time
from collections.abc import Iterator, Mapping
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler
from typing import Any

from prometheus_client import CollectorRegistry, ProcessCollector
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.exposition import choose_encoder
from prometheus_client.registry import Collector

from dd_lightning.protocol.actions import MOVED
from dd_lightning.transport.addresses import Address
from dd_lightning.version import __version__

STUCK_S = 120.0  # without a new status for so long, the server thread hangs
ENDED = ("finished", "failed", "interrupted", MOVED)  # only the last copy is left, and is bounded
REQUEST_S = 5.0  # for a client to say what it wants
STATES = ("joining", "training", "paused", "finishing", "gone", "lost")
FATES = ("merged", "lost", "pending")
# name: the status's key, and help. Those that end in _total count from this start of the syncer.
OF_RUN = {
    "epoch": ("epoch", "Starts of the syncer."),
    "progress_steps": ("progress", "The step of the schedule that the run has reached."),
    "run_clock_steps": ("run_clock", "The run's clock, in inner steps."),
    "merges_total": ("merges_of_start", "Merges."),
    "last_merge_age_seconds": ("merge_age_s", "Since the last merge, or the syncer's start."),
    "open_rounds": ("open_rounds", "Rounds that wait for contributions."),
    "effective_sync_every_steps": ("effective_h", "Steps between two merges of a fragment."),
    "merged_tokens": ("tokens_merged", "Tokens in the global weights."),
    "refusals_total": ("refusals", "Joins and contributions that were refused."),
    "malformed_total": ("malformed", "Messages of unauthenticated peers."),
}
OF_LEARNER = {
    "steps": ("step", "Inner steps done."),
    "learning_rate": ("learning_rate", "The highest rate of its last step."),
    "steps_per_second": ("steps_per_s", "Inner steps a second."),
    "tokens_per_second": ("tokens_per_s", "Tokens a second while it steps."),
    "loss": ("loss", "Training loss over its last 20 steps."),
    "loss_high": ("loss_high", "1 if its loss stays far above its own past."),
    "faults": ("faults", "Times that the guard has found it faulty, in the whole run."),
    "kept_out": ("kept_out", "1 if it is kept out after repeated faults."),
    "version_gap": ("version_gap", "Merges that it has not applied."),
    "rounds_ratio": ("rounds_share", "Share of recent rounds that its work was in."),
    "silent_seconds": ("silent_s", "Since its last report."),
    "upload_bytes_total": ("bytes_up", "Sent by it since it last joined."),
    "download_bytes_total": ("bytes_down", "Sent to it since it last joined."),
}


class Monitor(Collector):
    """Serves both pages from a thread, over all starts of the syncer in this process.

    Raises:
        OSError: the address is taken, or not of this machine.
    """

    def __init__(self, address: Address) -> None:
        self._latest: tuple[Mapping[str, Any], float] | None = None  # status, and when it came
        self.registry = CollectorRegistry()
        self.registry.register(self)
        ProcessCollector(namespace="dd", registry=self.registry)
        try:
            self._server = _Server(address, self)
        except OSError as error:
            raise OSError(f"--metrics cannot listen on {address}: {error}") from error
        self.port: int = self._server.server_address[1]
        serve = self._server.serve_forever
        threading.Thread(target=serve, args=(0.1,), name="syncer-metrics", daemon=True).start()

    def publish(self, status: Mapping[str, Any] | None) -> None:
        """Set the status to serve. None means that the syncer's server thread is not running."""
        self._latest = None if status is None else (status, time.monotonic())

    def close(self) -> None:
        """Stop serving."""
        self._server.shutdown()
        self._server.server_close()

    def health(self) -> dict[str, Any]:
        """Return the body of `/healthz`. `alive` is false only if a restart would help."""
        if (latest := self._latest) is None:
            return {"alive": True, "state": "starting", "problems": []}
        status, since_s = latest
        is_alive = status["state"] in ENDED or time.monotonic() - since_s < STUCK_S
        return {"alive": is_alive, "state": status["state"], "problems": status["problems"]}

    def collect(self) -> Iterator[Metric]:
        """Yield all metrics. Prometheus' registry calls this for each scrape."""
        if (latest := self._latest) is None:
            return
        status, since_s = latest
        yield from _of_run(status, time.monotonic() - since_s)
        yield from _of_learners(status["learners"])
        yield from _of_absent(status["absent"])


def _family(name: str, about: str, labels: tuple[str, ...], rows: Mapping[Any, Any]) -> Metric:
    """Build a metric from `rows`, which maps label values to numbers. None gives no sample."""
    kind = CounterMetricFamily if name.endswith("_total") else GaugeMetricFamily
    family = kind(f"dd_{name}", about, labels=labels)
    for values, number in rows.items():
        if number is not None:
            family.add_metric(values, float(number))
    return family


def _of_run(status: Mapping[str, Any], old_s: float) -> Iterator[Metric]:
    """Yield the metrics of the whole run. `old_s`, the age of the status, is added to ages so that
    they keep growing if the server thread hangs."""
    info = {(status["run_id"], status["shard"] or "0/1", __version__): 1}
    yield _family("info", "Which run this is.", ("run_id", "shard", "version"), info)
    yield _family("problems", "Why the run is unwell.", (), {(): len(status["problems"])})
    yield _family("ruined", "1 if the model looks ruined.", (), {(): bool(status["ruined"])})
    for name, (key, about) in OF_RUN.items():
        value = status[key] + old_s if name.endswith("_age_seconds") else status[key]
        yield _family(name, about, (), {(): value})
    every_s = {(): status.get("checkpoint_every_s")}
    yield _family("checkpoint_interval_seconds", "Planned time between checkpoints.", (), every_s)
    for name in ("checkpoint", "mirror"):
        if (saved := status[name]) is not None:
            age_s = status["uptime_s"] if saved["age_s"] is None else saved["age_s"]
            about = f"Since the {name} was last written, or the syncer's start."
            yield _family(f"{name}_age_seconds", about, (), {(): age_s + old_s})


def _of_learners(learners: Mapping[str, Mapping[str, Any]]) -> Iterator[Metric]:
    rows = learners.items()
    for name, (key, about) in OF_LEARNER.items():
        yield _family(f"learner_{name}", about, ("learner",), {(n,): row[key] for n, row in rows})
    states = {(n, state): row["state"] == state for n, row in rows for state in STATES}
    yield _family("learner_state", "1 for the state that it is in.", ("learner", "state"), states)
    stalled = {(n,): bool(row["stalled"]) for n, row in rows}
    yield _family("learner_stalled", "1 if it trains without being merged.", ("learner",), stalled)
    tokens = {(n, fate): row[f"tokens_{fate}"] for n, row in rows for fate in FATES}
    yield _family("learner_tokens", "What became of its tokens.", ("learner", "fate"), tokens)


def _of_absent(absent: Mapping[str, Mapping[str, Any]]) -> Iterator[Metric]:
    states = {(name, row["state"]): 1 for name, row in absent.items()}
    about = "1 for a planned or known learner that is not connected."
    yield _family("learner_absent", about, ("learner", "state"), states)
    share = sum(row["tokens_share"] or 0.0 for row in absent.values())
    about = "Share of the expected tokens that absent learners would bring."
    yield _family("absent_tokens_ratio", about, (), {(): share})


class _Server(socketserver.ThreadingTCPServer):
    daemon_threads = allow_reuse_address = True

    def __init__(self, address: Address, monitor: Monitor) -> None:
        self.address_family = socket.AF_INET6 if ":" in address.host else socket.AF_INET
        self.monitor = monitor
        super().__init__((address.host, address.port), _Pages)

    def handle_error(self, request: Any, client_address: Any) -> None:
        """Report a request's error, except an OSError, as from a client that hangs up."""
        if not isinstance(sys.exception(), OSError):
            super().handle_error(request, client_address)


class _Pages(BaseHTTPRequestHandler):
    server: _Server
    timeout = REQUEST_S

    def do_GET(self) -> None:
        page = self.path.partition("?")[0]
        monitor = self.server.monitor
        if page == "/metrics":
            encode, kind = choose_encoder(self.headers.get("Accept", ""))
            self._answer(HTTPStatus.OK, kind, encode(monitor.registry))
        elif page == "/healthz":
            health = monitor.health()
            code = HTTPStatus.OK if health["alive"] else HTTPStatus.SERVICE_UNAVAILABLE
            self._answer(code, "application/json", json.dumps(health).encode())
        else:
            self._answer(HTTPStatus.NOT_FOUND, "text/plain", b"Here are /metrics and /healthz.\n")

    def _answer(self, code: HTTPStatus, kind: str, body: bytes) -> None:
        self.send_response(code)
        self.send_header("Content-Type", kind)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, format: str, *arguments: Any) -> None:
        """Do nothing, so that scrapes are not logged."""
