"""Lets rank 0's background work call functions on all ranks, while their training goes on.

A call is a job or a transfer. A job computes, and may exchange tensors with the same job on other
ranks. Every rank starts the jobs in the order in which rank 0 sent them, so the oldest job always
runs everywhere and none waits forever. A transfer is a coroutine that waits for the synchronizer,
and rank 0 can cancel it.

A rank starts a call only after it has finished all earlier orders, because an order may create the
values that the call reads.

Requests and replies travel as JSON over TCP, and their bytes over gloo. ``_star`` has the TCP
connections between rank 0 and each other rank.
"""

import asyncio
import atexit
import contextlib
import itertools
import logging
import os
import queue
import threading
from collections.abc import Callable, Coroutine, Iterable, Iterator, Sequence
from concurrent.futures import Future
from functools import partial
from typing import Any, Concatenate, Final, NamedTuple

from decoupled_diloco import machine
from decoupled_diloco.codecs import Payload
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.rpc.event_loop import loop_factory
from decoupled_diloco.tasks import cancel
from decoupled_diloco.threads import Thread, thread_pool
from learner_client.island.rpc.commands import Commands, Handler, Request
from learner_client.island.rpc.frames import (
    Addressed,
    Bulk,
    Labels,
    Messenger,
    decode_error,
    encode_error,
    labels_of,
    reaching_ranks,
)
from learner_client.island.rpc.ranks import Ranks
from learner_client.island.rpc.star import ROOT_RANK

_LOG = logging.getLogger(__name__)


_NUM_THREADS: Final = 2
"""Jobs that run at once on a rank, so that an update need not wait for a push."""

_NUM_CALL_NUMBERS: Final = 1 << 29
"""Call numbers wrap around here, so that their tags fit 31 bits."""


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


class Call(NamedTuple):
    """One job on one rank. ``exchange`` sends and fills tensors; see `Messenger.exchange`."""

    rank: int
    exchange: Callable[[Addressed, Addressed], None]


type Job[**P, R] = Callable[Concatenate[Call, P], R]
"""Called with a `Call` and the arguments. It may raise ``DilocoError`` only after all exchanges."""

type Transfer[**P, R] = Callable[P, Coroutine[Any, Any, R]]
"""Called with the arguments. Neither they nor its result may contain a `Bulk`."""


class _Envelope(NamedTuple):
    """A call on its way to the other ranks.

    Attributes:
        number: names the call in its replies and in the tags of its bytes.
        request: the fields of a `Request`.
        num_orders: the orders that a rank must have finished before it starts the call.
    """

    number: int
    request: Sequence[Any]
    num_orders: int
    labels: Labels


class _Reply(NamedTuple):
    """A rank's encoded result or error, and the labels of the bytes that follow it."""

    result: Any = None
    error: Sequence[Any] | None = None
    labels: Labels = ()


class Calls:
    """The background channel of an island. Creating it is a collective.

    Attributes:
        machines: a number for the machine of each rank.
        jobs: the methods that `run` may name.
        transfers: the methods that `transfer` may name.
        on_close: awaited in this rank's event loop before that ends, if it has run a transfer.
        failure: why the channel broke before it was closed, if it did.
    """

    def __init__(self, ranks: Ranks) -> None:
        self.rank = ranks.rank
        self.world_size = ranks.world_size
        # Numbers the distinct machines, and lists each rank's machine by that number.
        _, self.machines = ranks.share_distinct(machine.identity())
        self.jobs = Commands(ranks.held, num_local=1)  # The `Call` does not travel.
        self.transfers = Commands(ranks.held)
        self.transfers.add(self._cancel)
        self._held = ranks.held
        self.on_close: Callable[[], Coroutine[Any, Any, None]] | None = None
        self.failure: DilocoError | None = None
        with _not_preempting():  # gloo's threads inherit the scheduling policy.
            self._messenger = Messenger(ranks.new_group())
        self._star = ranks.new_star()
        self._replies = Replies(ranks.world_size - 1)
        self._timeout_s = ranks.timeout_s
        self._numbers = itertools.count()
        self._send_lock = threading.Lock()
        self._changed = threading.Condition()
        self._num_finished_orders = 0
        self._is_closed = False
        self._threads: list[threading.Thread] = []
        self._job_queue: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._stopped = asyncio.Event()
        self._running_transfers: dict[int, asyncio.Task[None]] = {}
        # The process aborts if gloo wakes a thread while the interpreter shuts down.
        atexit.register(self.close)
        if ranks.is_root:
            self._start_thread(partial(self._replies.collect, self._star.arrivals()))

    # -- on every rank ---------------------------------------------------------------------

    def serve(self) -> None:
        """Starts to answer rank 0. Call it once all jobs and transfers are registered."""
        if self.rank != ROOT_RANK:
            self._start_thread(self._listen)

    @contextlib.contextmanager
    def in_order(self) -> Iterator[None]:
        """Wraps an order of the training thread that uses a handle. No later call overtakes it."""
        try:
            yield
        finally:
            with self._changed:
                self._num_finished_orders += 1
                self._changed.notify_all()

    @contextlib.contextmanager
    def exchanging_in_order(self) -> Iterator[Call]:
        """Lets an order exchange tensors as a job does. Orders never overlap, so one tag serves."""
        with self._breaking_on_error():
            yield self._make_call(_NUM_CALL_NUMBERS)

    def wait_for_root(self) -> None:
        """Keeps serving until rank 0 has closed, because it may be finishing a push."""
        if self.rank != ROOT_RANK and self._threads:  # The first is the listener.
            self._threads[0].join(self._timeout_s)

    def close(self) -> None:
        """Disconnects this rank and ends its threads, without waiting for another. Idempotent."""
        atexit.unregister(self.close)
        self._disconnect()
        while self._threads:  # The first may still be starting others.
            self._threads.pop(0).join(self._timeout_s)
        self._held.clear()

    # -- on rank 0, in any thread ----------------------------------------------------------

    def run[**P, R](self, job: Job[P, R], /, *args: P.args, **kwargs: P.kwargs) -> list[R]:
        """Runs a job on all ranks, and returns their results by rank. It blocks.

        Raises:
            DilocoError: the first rank's error, or ``UNAVAILABLE`` if a rank is lost.
        """
        own_error = None
        with self._breaking_on_error():
            request, bulks = self.jobs.encode(job, args, kwargs)
            number, answers = self._post(request, bulks)
            tag = _data_tag(number)
            sending = self._messenger.send(tag, bulks)
            try:
                own_result = job(self._make_call(number), *args, **kwargs)
            except DilocoError as error:
                own_error = encode_error(error, self.rank)  # The replies must still be read.
            replies = [_Reply(*x) for x in answers.result(self._timeout_s)]
            payloads = [
                self._messenger.receive(rank, tag, x.labels) for rank, x in enumerate(replies, 1)
            ]
            sending.wait()
        if own_error is not None:
            raise decode_error(own_error)
        return [own_result, *map(partial(_decode_reply, self.jobs, job), replies, payloads)]

    async def transfer[**P, R](
        self, transfer: Transfer[P, R], /, *args: P.args, **kwargs: P.kwargs
    ) -> list[R]:
        """Runs a transfer on all ranks, on rank 0 in the current loop. It raises as `run`."""
        with self._breaking_on_error():
            # The handles must last until all ranks have replied, even after a cancellation.
            number, answers = self._post(
                *self.transfers.encode(transfer, args, kwargs), keep=(args, kwargs)
            )
        try:
            own_result = await transfer(*args, **kwargs)
            with self._breaking_on_error():
                replies = [_Reply(*x) for x in await asyncio.wrap_future(answers)]
            return [own_result, *(_decode_reply(self.transfers, transfer, x) for x in replies)]
        finally:
            if not answers.done():  # Rank 0 has failed or was cancelled, so the others stop too.
                with contextlib.suppress(DilocoError), self._breaking_on_error():
                    self._post(*self.transfers.encode(self._cancel, [number], kwargs={}))

    def _post(
        self, request: Request, bulks: Sequence[Bulk], keep: object = None
    ) -> tuple[int, Future[list[Any]]]:
        """Sends a call to the other ranks. Returns its number, and the future of their replies.

        ``keep`` stays alive until they have replied.
        """
        with self._send_lock:
            if self._is_closed:
                raise self.failure or DilocoError(Reason.UNAVAILABLE, "the island has left")
            number = next(self._numbers) % _NUM_CALL_NUMBERS
            answers = self._replies.expect(number, keep)
            self._star.send(_Envelope(number, request, self._num_finished_orders, labels_of(bulks)))
        return number, answers

    # -- on the other ranks ----------------------------------------------------------------

    def _listen(self) -> None:
        """Starts rank 0's calls as they arrive, and stops the workers when the channel ends."""
        for _ in range(_NUM_THREADS):
            self._start_thread(self._run_jobs)
        with contextlib.suppress(RuntimeError, OSError):  # Either end has closed or died.
            for _, fields in self._star.arrivals():
                if not self._dispatch(_Envelope(*fields)):
                    break
        for _ in range(_NUM_THREADS):
            self._job_queue.put(None)  # Ends one thread.
        if self._loop is not None:
            self._loop.call_soon_threadsafe(self._stopped.set)

    def _dispatch(self, envelope: _Envelope) -> bool:
        """Starts a call once the earlier orders are done. Returns False if the channel closed."""
        number = envelope.number
        request = Request(*envelope.request)
        with self._changed:
            self._changed.wait_for(
                lambda: self._num_finished_orders >= envelope.num_orders or self._is_closed
            )
            if self._is_closed:
                return False
        if request.name in self.jobs:
            payloads = self._messenger.receive(ROOT_RANK, _data_tag(number), envelope.labels)
            job = partial(self.jobs.execute, request, self._make_call(number), payloads=payloads)
            self._job_queue.put(partial(self._reply, number, job))
            return True
        if self._loop is None:  # This is the first transfer.
            self._loop = (loop_factory() or asyncio.new_event_loop)()
            self._start_thread(self._run_loop)
        self._loop.call_soon_threadsafe(self._begin_transfer, number, request)
        return True

    def _run_jobs(self) -> None:
        while (work := self._job_queue.get()) is not None:
            work()
            del work  # Frees the request's bytes while this thread waits for the next job.

    def _reply(self, number: int, compute: Callable[[], object]) -> None:
        """Sends a function's result or ``DilocoError``. Any other error breaks the channel."""
        with contextlib.suppress(DilocoError), self._breaking_on_error():
            bulks: list[Bulk] = []
            try:
                result, bulks = self.jobs.to_json(compute())
                reply = _Reply(result, labels=labels_of(bulks))
            except DilocoError as error:
                reply = _Reply(error=encode_error(error, self.rank))
            with self._send_lock:
                self._star.send((number, reply))
            self._messenger.send(_data_tag(number), bulks).wait()

    def _run_loop(self) -> None:
        """Runs the event loop of the transfers, until the listener stops it."""

        async def serve() -> None:
            await self._stopped.wait()
            await cancel(*self._running_transfers.values())
            if self.on_close is not None:
                await self.on_close()

        loop = self._loop
        assert loop is not None, "the listener has made it"
        loop.set_default_executor(thread_pool(None, "island-transfers"))
        with asyncio.Runner(loop_factory=lambda: loop) as runner:
            runner.run(serve())

    def _begin_transfer(self, number: int, request: Request) -> None:
        def outcome() -> object:
            try:
                return self._running_transfers.pop(number).result()
            except asyncio.CancelledError:
                raise DilocoError(Reason.UNAVAILABLE, "cancelled") from None
            except Exception as error:  # No other rank waits for this one, so the channel lasts.
                if not isinstance(error, DilocoError):
                    _LOG.exception("rank %d: a transfer failed", self.rank)
                raise decode_error(encode_error(error, self.rank)) from None

        self._running_transfers[number] = asyncio.create_task(self.transfers.execute(request))
        self._running_transfers[number].add_done_callback(lambda _: self._reply(number, outcome))

    async def _cancel(self, number: int) -> None:
        if (task := self._running_transfers.get(number)) is not None:
            task.cancel()

    # -- shared ----------------------------------------------------------------------------

    def _make_call(self, number: int) -> Call:
        return Call(self.rank, partial(self._messenger.exchange, _data_tag(number) + 1))

    @contextlib.contextmanager
    def _breaking_on_error(self) -> Iterator[None]:
        """Breaks the channel after an unexpected error, because other ranks wait for this one."""
        try:
            with reaching_ranks():
                yield
        except Exception as error:
            # The round trip turns any exception into a ``DilocoError`` without a traceback.
            failure = decode_error(encode_error(error, self.rank))
            if not self._is_closed:
                self.failure = failure
                is_rank_lost = failure.reason is Reason.UNAVAILABLE
                _LOG.warning("rank %d: %s", self.rank, failure, exc_info=not is_rank_lost)
            self._disconnect()
            raise failure from None

    def _disconnect(self) -> None:
        with self._changed:
            was_closed = self._is_closed
            self._is_closed = True
            self._changed.notify_all()
        if not was_closed:
            self._star.disconnect()
            self._messenger.close()

    def _start_thread(self, work: Callable[[], None]) -> None:
        # These threads end only through `close`, which runs at exit. They must be daemons,
        # because the interpreter waits for all other threads before it runs exit handlers.
        thread = Thread(target=_not_preempting()(work), name="island-calls", daemon=True)
        thread.start()
        self._threads.append(thread)


@contextlib.contextmanager
def _not_preempting() -> Iterator[None]:
    """Keeps this thread, and any that it starts, from preempting another thread when they wake.

    Their share of the CPU stays the same. A thread that is preempted while it sends holds a lock,
    on which gloo's own thread spins.
    """
    is_changed = False
    with contextlib.suppress(AttributeError, OSError):  # Only Linux has it, and not every sandbox.
        if os.sched_getscheduler(0) == os.SCHED_OTHER:
            os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
            is_changed = True
    try:
        yield
    finally:
        if is_changed:
            os.sched_setscheduler(0, os.SCHED_OTHER, os.sched_param(0))


def _data_tag(number: int) -> int:
    """Returns the gloo tag of a call's bytes. The call's exchanges use the next tag."""
    return 2 * number


def _decode_reply(
    commands: Commands, handler: Handler, reply: _Reply, payloads: Sequence[Payload] = ()
) -> Any:  # noqa: ANN401 - the handler's result
    if reply.error is not None:
        raise decode_error(reply.error)
    return commands.decode_result(handler, reply.result, payloads)
