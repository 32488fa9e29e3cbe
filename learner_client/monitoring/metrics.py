"""A learner's Prometheus metrics, read from its state at scrape time.

``learner.metrics`` is a collector. Register it in your own registry, or pass it to
``serve_metrics``. None of this runs on the training thread.
"""

import contextlib
import logging
import math
import socket
import socketserver
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from http import HTTPStatus
from typing import Final
from wsgiref.simple_server import WSGIRequestHandler, WSGIServer

from prometheus_client import CollectorRegistry, ProcessCollector, make_wsgi_app
from prometheus_client.core import Metric
from prometheus_client.registry import Collector

from decoupled_diloco.rpc.calls import num_calls
from decoupled_diloco.rpc.channel import (
    Address,
    is_local_name,
    is_loopback,
    not_bound,
    parse_address,
    require_secure,
)
from decoupled_diloco.security.accounts import is_own
from decoupled_diloco.security.credentials import PLAINTEXT, Security
from decoupled_diloco.security.validity import put_validities, validity_metrics
from decoupled_diloco.telemetry.metrics import BUILD_INFO, MetricSpec, Sheet, counter, gauge
from decoupled_diloco.threads import Thread
from learner_client.core.connection import State
from learner_client.monitoring.overhead import OverheadMeter
from learner_client.monitoring.status import status_of
from learner_client.state.exchange import Exchange

_LOG = logging.getLogger("learner_client")

_MOST_AT_ONCE: Final = 8
_MOST_THREADS: Final = 16
"""Includes the threads of evicted connections, which are about to exit."""
_SILENT_S: Final = 5.0
_REQUEST_S: Final = 10.0
"""After this many seconds, a request may be evicted to make room for another."""

_PREFIX: Final = "diloco_learner_"

TABLE: Final[tuple[MetricSpec, ...]] = (
    BUILD_INFO,
    *validity_metrics(_PREFIX),
    gauge("diloco_learner_state", "1 for the current state, 0 for the others.", "state"),
    gauge("diloco_learner_online", "1 while the synchronizer is reachable."),
    counter("diloco_learner_offline_seconds_total", "Time spent without a synchronizer."),
    gauge("diloco_learner_term", "Term of the leader that the learner joined."),
    gauge("diloco_learner_global_step", "Global step of the newest applied update."),
    gauge("diloco_learner_step", "Inner steps of this learner id, across restarts."),
    counter("diloco_learner_steps_total", "Inner steps of this process."),
    counter("diloco_learner_tokens_total", "Tokens trained by this process."),
    gauge("diloco_learner_loss", "Training loss of the latest step, in nats per token."),
    counter("diloco_learner_loop_seconds_total", "Total time in the training loop."),
    counter(
        "diloco_learner_overhead_seconds_total",
        "Time of the training loop spent inside learner.step.",
    ),
    counter(
        "diloco_learner_sync_wait_seconds_total",
        "Time that training waited for the synchronizer, outside steps: join (initial "
        "parameters) or data (late data leases).",
        "reason",
    ),
    counter("diloco_learner_network_calls_total", "Network calls of the process."),
    counter(
        "diloco_learner_training_thread_calls_total",
        "Network calls of the training thread; 0 unless training runs in the event loop.",
    ),
    counter("diloco_learner_updates_total", "Updates received and verified."),
    counter("diloco_learner_updates_applied_total", "Updates written into the model."),
    counter(
        "diloco_learner_digest_mismatches_total", "Updates refused because their digest differed."
    ),
    counter(
        "diloco_learner_pushes_total", "Pushes by outcome: ACCEPTED or a reason code.", "reason"
    ),
    counter("diloco_learner_declined_total", "Pulls declined, by reason.", "reason"),
    counter("diloco_learner_transfer_bytes_total", "Payload bytes of pushes and updates.", "leg"),
)


@dataclass(eq=False, repr=False)
class LearnerCollector(Collector):
    """Collects one learner's metrics. Every series has the label ``learner``.

    Attributes:
        meter: measures the time inside ``learner.step``.
        security: provides the certificates' validity.
        data_wait_s: returns the seconds that the training has waited for data leases.
    """

    exchange: Exchange
    meter: OverheadMeter
    security: Security = PLAINTEXT
    data_wait_s: Callable[[], float] = lambda: 0.0

    def describe(self) -> Iterable[Metric]:
        """Returns metric names and types, without values."""
        return self._sheet().families()

    def collect(self) -> Iterable[Metric]:
        """Returns the current values of all metrics."""
        sheet = self._sheet()
        sheet.build_info("learner")
        put_validities(sheet, _PREFIX, self.security.look())
        exchange = self.exchange
        meter = self.meter
        status = status_of(exchange, "")
        counts = exchange.counts
        for state in State:
            sheet.put("diloco_learner_state", state is status.state, state=str(state))
        sheet.put("diloco_learner_online", status.online)
        sheet.put("diloco_learner_offline_seconds_total", exchange.connection.offline_s)
        sheet.put("diloco_learner_term", status.term)
        sheet.put("diloco_learner_global_step", status.global_step)
        sheet.put("diloco_learner_step", status.local_step)
        sheet.put("diloco_learner_steps_total", meter.num_steps)
        sheet.put("diloco_learner_tokens_total", counts.num_tokens)
        if counts.loss is not None and math.isfinite(counts.loss):
            sheet.put("diloco_learner_loss", counts.loss)
        sheet.put("diloco_learner_loop_seconds_total", meter.loop_s)
        sheet.put("diloco_learner_overhead_seconds_total", meter.inside_s)
        for reason, seconds in (("join", meter.join_s), ("data", self.data_wait_s())):
            sheet.put("diloco_learner_sync_wait_seconds_total", seconds, reason=reason)
        sheet.put("diloco_learner_network_calls_total", num_calls())
        sheet.put("diloco_learner_training_thread_calls_total", meter.num_calls)
        sheet.put("diloco_learner_updates_total", status.num_updates)
        sheet.put("diloco_learner_updates_applied_total", counts.num_applied)
        sheet.put("diloco_learner_digest_mismatches_total", status.num_digest_mismatches)
        for reason, number in status.pushes.items():
            sheet.put("diloco_learner_pushes_total", number, reason=reason)
        for reason, number in status.declined.items():
            sheet.put("diloco_learner_declined_total", number, reason=reason)
        for leg, num_bytes in (("push", status.bytes_up), ("update", status.bytes_down)):
            sheet.put("diloco_learner_transfer_bytes_total", num_bytes, leg=leg)
        return sheet.families()

    def _sheet(self) -> Sheet:
        return Sheet(TABLE, learner=self.exchange.learner_id)


_served: dict[int, Collector] = {}
"""The collectors that this process serves, by port."""


@contextlib.contextmanager
def serve_metrics(
    address: str | None, collector: Collector, *, insecure: bool = False
) -> Iterator[int | None]:
    """Serves Prometheus metrics over HTTP from a background thread while the context is open.

    The process's memory, CPU time and open files are exported too.

    Args:
        address: ``host:port`` to listen on. Port 0 picks a free port, and None serves nothing.
        collector: the collector to serve, usually ``learner.metrics``.
        insecure: whether other machines and other accounts may read the metrics.

    Yields:
        The port, or None if ``address`` is None.

    Raises:
        UsageError: CONFIG_INVALID for a malformed address, CONFIG_CONFLICT for a non-loopback
            address without ``insecure``, PORT_IN_USE if the port cannot be bound.
    """
    if address is None:
        yield None
        return
    target = parse_address(address)
    if _served.get(target.port) is collector:
        # A Learner serves DILOCO_METRICS_ADDRESS by itself, and its script may do so too.
        yield target.port
        return
    require_secure(target, insecure=insecure, instead="pass --insecure or --http-insecure")
    registry = CollectorRegistry()
    registry.register(collector)
    ProcessCollector(registry=registry)
    try:
        server = _Server(target, is_private=not insecure)
    except OSError as error:
        raise not_bound(target) from error
    server.set_app(make_wsgi_app(registry))
    thread = Thread(target=server.serve_forever, name="metrics", daemon=True)
    thread.start()
    _LOG.info("metrics on http://%s/metrics", Address(target.host, server.server_port))
    _served[server.server_port] = collector
    try:
        yield server.server_port
    finally:
        _served.pop(server.server_port, None)
        server.shutdown()
        server.server_close()
        thread.join()


_Request = socket.socket | tuple[bytes, socket.socket]


class _Server(socketserver.ThreadingMixIn, WSGIServer):
    """Serves scrapes from a few threads, to limit the memory and CPU taken from training.

    Args:
        address: the address to listen on. Port 0 picks a free port.
        is_private: whether to refuse other accounts.
    """

    daemon_threads = True
    request_queue_size = 64

    def __init__(self, address: Address, *, is_private: bool) -> None:
        self.is_private = is_private
        self.is_local = is_loopback(address)
        self._open: dict[_Request, float] = {}
        self._asked: set[_Request] = set()
        self._late: set[_Request] = set()
        self._lock = threading.Lock()
        self.address_family, *_, where = socket.getaddrinfo(*address, type=socket.SOCK_STREAM)[0]
        super().__init__((str(where[0]), address.port), _Handler)

    def server_bind(self) -> None:
        """Binds the port without the host name lookup of the base class, which can be slow."""
        socketserver.TCPServer.server_bind(self)
        self.server_name, self.server_port = "localhost", self.socket.getsockname()[1]
        self.setup_environ()

    def process_request(self, request: _Request, client_address: object) -> None:
        """Starts handling a request. If all slots are taken, tries to evict an idle connection."""
        with self._lock:
            if len(self._open) - len(self._late) >= _MOST_AT_ONCE:
                self._make_room(time.monotonic())
            num_active = len(self._open) - len(self._late)
            is_full = num_active >= _MOST_AT_ONCE or len(self._open) >= _MOST_THREADS
            if not is_full:
                self._open[request] = time.monotonic()
        if is_full:
            self.shutdown_request(request)
        else:
            super().process_request(request, client_address)

    def _make_room(self, now: float) -> None:
        """Evicts the oldest connection that has sent no request or is taking too long."""
        for late, begun in self._open.items():
            waits = late not in self._asked or now - begun > _REQUEST_S
            if waits and late not in self._late and isinstance(late, socket.socket):
                self._late.add(late)
                with contextlib.suppress(OSError):
                    late.shutdown(socket.SHUT_RDWR)
                return

    def mark_requested(self, request: _Request) -> None:
        """Records that a connection has sent its request."""
        with self._lock:
            self._asked.add(request)

    def shutdown_request(self, request: _Request) -> None:
        """Releases a request's slot and closes it."""
        with self._lock:
            self._open.pop(request, None)
            self._asked.discard(request)
            self._late.discard(request)
        super().shutdown_request(request)

    def handle_error(self, request: _Request, client_address: object) -> None:
        """Logs at debug level only, because clients often disconnect early."""
        _LOG.debug("metrics: a request failed", exc_info=True)


class _Handler(WSGIRequestHandler):
    timeout = _SILENT_S
    server: _Server

    def parse_request(self) -> bool:
        """On loopback, rejects other accounts, and the foreign Host headers of DNS rebinding."""
        if not super().parse_request():
            return False
        self.server.mark_requested(self.connection)
        if self.server.is_local and not is_local_name(self.headers.get("Host", "")):
            self.send_error(HTTPStatus.MISDIRECTED_REQUEST, "use the host localhost or 127.0.0.1")
            return False
        ends = self.client_address[:2], self.connection.getsockname()[:2]
        if self.server.is_private and not is_own(*ends):
            self.send_error(HTTPStatus.FORBIDDEN, "other accounts need --http-insecure")
            return False
        return True

    def log_message(self, format: str, *args: object) -> None:
        """Suppresses the access log."""
