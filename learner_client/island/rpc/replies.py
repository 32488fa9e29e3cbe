"""Collects the other ranks' replies to the calls of rank 0."""

from __future__ import annotations

import threading
from collections.abc import Iterable
from concurrent.futures import Future
from typing import Any, NamedTuple


class _Pending(NamedTuple):
    future: Future[list[Any]]
    by_rank: dict[int, Any]
    keep: object


class Replies:
    """The calls in flight, each of which waits for ``count`` replies. Thread-safe."""

    def __init__(self, count: int) -> None:
        self._num_other_ranks = count
        self._lock = threading.Lock()
        self._pending: dict[int, _Pending] = {}
        self._failure: OSError | None = None

    def expect(self, number: int, keep: object) -> Future[list[Any]]:
        """Returns a future of a call's replies by rank, and keeps ``keep`` alive until they come.

        Raises:
            OSError: a rank is lost. If that happens later, the future has the error.
        """
        future: Future[list[Any]] = Future()
        # A running future cannot be cancelled. The ranks answer even a cancelled call.
        future.set_running_or_notify_cancel()
        with self._lock:
            if self._failure is not None:
                raise self._failure
            if self._num_other_ranks:
                self._pending[number] = _Pending(future, by_rank={}, keep=keep)
            else:
                future.set_result([])
        return future

    def collect(self, arrivals: Iterable[tuple[int, Any]]) -> None:
        """Files each arriving reply under its call's number, until a connection ends."""
        try:
            for rank, (number, reply) in arrivals:
                by_rank = self._pending[number].by_rank
                by_rank[rank] = reply
                if len(by_rank) == self._num_other_ranks:
                    replies = [by_rank[x] for x in sorted(by_rank)]
                    self._pending.pop(number).future.set_result(replies)
        except OSError as error:
            with self._lock:
                self._failure = error
            while self._pending:
                _, pending = self._pending.popitem()
                pending.future.set_exception(error)
