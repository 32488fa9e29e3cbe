"""Lets rank 0's background work call functions on all ranks, while their training goes on.

A call is a job or a transfer. A job computes, and may exchange tensors with the same job on other
ranks. Every rank starts the jobs in the order in which rank 0 sent them, so the oldest job always
runs everywhere and none waits forever. A transfer is a coroutine that waits for the synchronizer,
and rank 0 can cancel it.

A rank starts a call only after it has finished all earlier orders, because an order may create the
values that the call reads. Such a value lives in ``held`` for as long as rank 0 keeps its handle.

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
import weakref
from collections import deque
from collections.abc import Callable, Coroutine, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from functools import partial
from typing import Any, Concatenate, Final, NamedTuple

from decoupled_diloco import machine
from decoupled_diloco.codecs import Payload
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.rpc.event_loop import loop_factory
from decoupled_diloco.threads import Thread, thread_pool
from learner_client.island.rpc.commands import Command, Commands, Request, from_json, to_json
from learner_client.island.rpc.frames import (
    Addressed,
    Messenger,
    decode_error,
    encode_error,
    reaching_ranks,
)
from learner_client.island.rpc.ranks import Ranks
from learner_client.island.rpc.star import ROOT_RANK
from learner_client.transport.tasks import cancel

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


class HandleTable:
    """This rank's share of each value, by number.

    On rank 0, a `Handle`, or an object that describes the value, stands for the value. The ranks
    keep their shares for as long as that handle exists, so the learner's own references decide what
    is kept, as in one process.
    """

    def __init__(self) -> None:
        self.shares: dict[int, Any] = {}
        self._numbers: dict[int, int] = {}
        self._counter = itertools.count()
        # Finalizers run in any thread at any time, so they take no lock.
        self._released: deque[int] = deque()

    def add[T](self, handle: T) -> T:
        """Makes an object the handle of a new value, and returns it."""
        self._numbers[id(handle)] = next(self._counter)
        # The callback gets only the id, because a reference would keep the handle alive.
        weakref.finalize(handle, self._release, id(handle)).atexit = False
        return handle

    def number(self, handle: object) -> int:
        """Returns the number by which the ranks know a handle's value."""
        return self._numbers[id(handle)]

    def number_or_none(self, handle: object | None) -> int | None:
        """Like `number`, for an optional value."""
        return None if handle is None else self.number(handle)

    def take_released(self) -> list[int]:
        """Returns the values whose handles are gone. The caller must have all ranks `drop` them."""
        # Several threads may pop at once, so a test for emptiness could be outdated.
        numbers = []
        try:
            while True:
                numbers.append(self._released.popleft())
        except IndexError:
            return numbers

    def drop(self, numbers: Iterable[int]) -> None:
        """Frees this rank's shares."""
        for number in numbers:
            self.shares.pop(number, None)

    def _release(self, handle_id: int) -> None:
        self._released.append(self._numbers.pop(handle_id))


class Call(NamedTuple):
    """One job on one rank.

    Attributes:
        data: the bytes that rank 0 has sent to this rank.
        exchange: sends and fills tensors; see `Messenger.exchange`.
    """

    data: Sequence[Payload]
    exchange: Callable[[Addressed, Addressed], None]


type Job[**P, R] = Callable[Concatenate[Call, P], R]
"""Called with a `Call` and the arguments. It may raise ``DilocoError`` only after all exchanges."""

type Transfer[**P, R] = Callable[P, Coroutine[Any, Any, R]]
"""Called with the arguments. Unlike a job's result, its result may not contain a `Bulk`."""


class _Envelope(NamedTuple):
    """A call on its way to the other ranks.

    Attributes:
        number: names the call in its replies and in the tags of its bytes.
        request: the fields of a `Request`.
        num_orders: the orders that a rank must have finished before it starts the call.
        released: the values that the ranks may free.
        sizes: the lengths of `Call.data`, by rank in decimal.
    """

    number: int
    request: Sequence[Any]
    num_orders: int
    released: Sequence[int]
    sizes: Mapping[str, Sequence[int]]


class _Reply(NamedTuple):
    """A rank's encoded result or error, and the lengths of the payloads that follow it."""

    result: Any = None
    error: Sequence[Any] | None = None
    sizes: Sequence[int] = ()


class Calls:
    """The background channel of an island. Creating it is a collective.

    Attributes:
        machines: a number for the machine of each rank.
        jobs: the methods that `run` and `scatter` may name.
        transfers: the methods that `transfer` and `transfer_keeping` may name.
        held: this rank's share of each value, which the calls name by its number.
        on_close: awaited in this rank's event loop before that ends, if it has run a transfer.
        failure: why the channel broke before it was closed, if it did.
    """

    def __init__(self, ranks: Ranks) -> None:
        self.rank = ranks.rank
        self.world_size = ranks.world_size
        # Numbers the distinct machines, and lists each rank's machine by that number.
        _, self.machines = ranks.share_distinct(machine.identity())
        self.jobs = Commands(num_local=1)  # The first argument, the `Call`, does not travel.
        self.transfers = Commands()
        self.transfers.add(self._cancel)
        self.held = HandleTable()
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
        self._threads: set[threading.Thread] = set()
        self._job_queue: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._stopped = asyncio.Event()
        self._running_transfers: dict[int, asyncio.Task[None]] = {}
        self._listener: threading.Thread | None = None
        # The process aborts if gloo wakes a thread while the interpreter shuts down.
        atexit.register(self.close)
        if ranks.is_root:
            self._start_thread(partial(self._replies.collect, self._star.arrivals()))

    # -- on every rank ---------------------------------------------------------------------

    def serve(self) -> None:
        """Starts to answer rank 0. Call it once all jobs and transfers are registered."""
        if self.rank != ROOT_RANK:
            self._listener = self._start_thread(self._listen)

    @contextlib.contextmanager
    def in_order(self) -> Iterator[None]:
        """Wraps an order of the training thread that uses `held`. No later call overtakes it."""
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
            yield self._make_call(_NUM_CALL_NUMBERS, data=())

    def wait_for_root(self) -> None:
        """Keeps serving until rank 0 has closed, because it may be finishing a push."""
        if self._listener is not None:
            self._listener.join(self._timeout_s)

    def close(self) -> None:
        """Disconnects this rank and ends its threads, without waiting for another. Idempotent."""
        atexit.unregister(self.close)
        self._disconnect()
        while (thread := self._take_thread()) is not None:
            thread.join(self._timeout_s)
        self.held.shares.clear()

    # -- on rank 0, in any thread ----------------------------------------------------------

    def run[**P, R](self, job: Job[P, R], /, *args: P.args, **kwargs: P.kwargs) -> list[R]:
        """Runs a job on all ranks, and returns their results by rank. It blocks.

        The caller must keep the handles of the values that the job uses until this returns.

        Raises:
            DilocoError: the first rank's error, or ``UNAVAILABLE`` if a rank is lost.
        """
        return self.scatter({}, job, *args, **kwargs)

    def scatter[**P, R](
        self,
        data: Mapping[int, Sequence[Payload]],
        job: Job[P, R],
        /,
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> list[R]:
        """Like `run`, and each rank gets ``data[rank]`` as `Call.data`."""
        command = self.jobs.find(job)
        messenger = self._messenger
        own_error = None
        with self._breaking_on_error():
            number, answers = self._post(command.encode(args, kwargs), data)
            tag = _data_tag(number)
            sent = [messenger.send(rank, tag, x) for rank, x in data.items() if rank != ROOT_RANK]
            try:
                own_result = job(self._make_call(number, data.get(ROOT_RANK, ())), *args, **kwargs)
            except DilocoError as error:
                own_error = encode_error(error, self.rank)  # The replies must still be read.
            replies = [_Reply(*x) for x in answers.result(self._timeout_s)]
            payloads = [
                messenger.receive(rank, tag, x.sizes) for rank, x in enumerate(replies, start=1)
            ]
            for sending in sent:
                sending.wait()
        if own_error is not None:
            raise decode_error(own_error)
        return [own_result, *map(partial(_decode_reply, command), replies, payloads)]

    async def transfer[**P, R](
        self, transfer: Transfer[P, R], /, *args: P.args, **kwargs: P.kwargs
    ) -> list[R]:
        """Runs a transfer on all ranks, on rank 0 in the current loop. It raises as `run`."""
        return await self.transfer_keeping(None, transfer, *args, **kwargs)

    async def transfer_keeping[**P, R](
        self, handle: object, transfer: Transfer[P, R], /, *args: P.args, **kwargs: P.kwargs
    ) -> list[R]:
        """Like `transfer`, and keeps a handle until all ranks reply, even after a cancellation."""
        command = self.transfers.find(transfer)
        with self._breaking_on_error():
            number, answers = self._post(command.encode(args, kwargs), data={}, keep=handle)
        try:
            own_result = await transfer(*args, **kwargs)
            with self._breaking_on_error():
                replies = await asyncio.wrap_future(answers)
            return [own_result, *(_decode_reply(command, _Reply(*x), payloads=[]) for x in replies)]
        finally:
            if not answers.done():  # Rank 0 has failed or was cancelled, so the others stop too.
                with contextlib.suppress(DilocoError), self._breaking_on_error():
                    cancellation = self.transfers.find(self._cancel).encode([number], kwargs={})
                    self._post(cancellation, data={})

    def _post(
        self, request: Request, data: Mapping[int, Sequence[Payload]], keep: object = None
    ) -> tuple[int, Future[list[Any]]]:
        """Sends a call to the other ranks. Returns its number, and the future of their replies.

        ``keep`` stays alive until they have replied. The message also frees the values whose
        handles are gone.
        """
        with self._send_lock:
            if self._is_closed:
                raise self.failure or DilocoError(Reason.UNAVAILABLE, "the island has left")
            number = next(self._numbers) % _NUM_CALL_NUMBERS
            released = self.held.take_released()
            answers = self._replies.expect(number, keep)
            sizes = {str(rank): list(map(len, x)) for rank, x in data.items()}
            self._star.send(_Envelope(number, request, self._num_finished_orders, released, sizes))
        self.held.drop(released)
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
        self.held.drop(envelope.released)
        if request.name in self.jobs.by_name:
            sizes = envelope.sizes.get(str(self.rank), ())
            data = self._messenger.receive(ROOT_RANK, _data_tag(number), sizes)
            self._job_queue.put(partial(self._run_job, number, request, data))
            return True
        if self._loop is None:  # This is the first transfer.
            self._loop = (loop_factory() or asyncio.new_event_loop)()
            self._start_thread(self._run_loop)
        self._loop.call_soon_threadsafe(self._begin_transfer, number, request)
        return True

    def _run_jobs(self) -> None:
        while (work := self._job_queue.get()) is not None:
            with contextlib.suppress(DilocoError), self._breaking_on_error():
                work()
            del work  # Frees the request's bytes while this thread waits for the next job.

    def _run_job(self, number: int, request: Request, data: Sequence[Payload]) -> None:
        command = self.jobs.by_name[request.name]
        try:
            result = command.execute(request, self._make_call(number, data))
        except DilocoError as error:
            self._send_error(number, error)
        else:
            self._send_result(number, result)

    def _send_result(self, number: int, result: object) -> None:
        with contextlib.suppress(DilocoError), self._breaking_on_error():
            payloads: list[Payload] = []
            encoded = to_json(result, payloads)
            with self._send_lock:
                self._star.send((number, _Reply(encoded, sizes=list(map(len, payloads)))))
            self._messenger.send(ROOT_RANK, _data_tag(number), payloads).wait()

    def _send_error(self, number: int, error: Exception) -> None:
        if not isinstance(error, DilocoError):
            _LOG.error("rank %d: a transfer failed", self.rank, exc_info=error)
        with contextlib.suppress(DilocoError), self._breaking_on_error(), self._send_lock:
            self._star.send((number, _Reply(error=encode_error(error, self.rank))))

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
        command = self.transfers.by_name[request.name]

        def reply(task: asyncio.Task[Any]) -> None:
            del self._running_transfers[number]
            if task.cancelled():
                self._send_error(number, DilocoError(Reason.UNAVAILABLE, "cancelled"))
            elif (error := task.exception()) is not None:
                assert isinstance(error, Exception), "a BaseException would have ended the loop"
                self._send_error(number, error)
            else:
                self._send_result(number, task.result())

        self._running_transfers[number] = asyncio.create_task(command.execute(request))
        self._running_transfers[number].add_done_callback(reply)

    async def _cancel(self, number: int) -> None:
        if (task := self._running_transfers.get(number)) is not None:
            task.cancel()

    # -- shared ----------------------------------------------------------------------------

    def _make_call(self, number: int, data: Sequence[Payload]) -> Call:
        exchange_tag = _data_tag(number) + 1
        return Call(data, exchange=partial(self._messenger.exchange, exchange_tag))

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

    def _take_thread(self) -> threading.Thread | None:
        with self._changed:
            return self._threads.pop() if self._threads else None

    def _start_thread(self, work: Callable[[], None]) -> threading.Thread:
        # These threads end only through `close`, which runs at exit. They must be daemons,
        # because the interpreter waits for all other threads before it runs exit handlers.
        def run() -> None:
            try:
                with _not_preempting():
                    work()
            finally:
                with self._changed:
                    self._threads.discard(thread)

        thread = Thread(target=run, name="island-calls", daemon=True)
        with self._changed:
            self._threads.add(thread)
            thread.start()
        return thread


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


def _decode_reply(command: Command, reply: _Reply, payloads: list[Payload]) -> Any:  # noqa: ANN401
    if reply.error is not None:
        raise decode_error(reply.error)
    return from_json(reply.result, command.reply, payloads)
