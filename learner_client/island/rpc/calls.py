"""Lets rank 0's background work call functions on all ranks, while their training goes on.

A *job* computes, and may exchange tensors with the same job on other ranks. Every rank starts the
jobs in the order in which rank 0 sent them, so the oldest always runs everywhere and none waits for
ever. A *transfer* is a coroutine that waits for the synchronizer, and that rank 0 can cancel.
"""

from __future__ import annotations

import asyncio
import atexit
import contextlib
import itertools
import logging
import os
import queue
import threading
from collections.abc import Callable, Coroutine, Iterator, Mapping, Sequence
from concurrent.futures import Future
from functools import partial
from typing import Any, Final, NamedTuple

from decoupled_diloco import machine
from decoupled_diloco.codecs import Payload
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.rpc.event_loop import loop_factory
from decoupled_diloco.threads import Thread, thread_pool
from learner_client.island.rpc.frames import decode_error, encode_error, reaching_ranks
from learner_client.island.rpc.handle_table import HandleTable
from learner_client.island.rpc.messages import Addressed, Message, Messenger
from learner_client.island.rpc.ranks import Ranks
from learner_client.island.rpc.replies import Replies
from learner_client.island.rpc.star import ROOT_RANK
from learner_client.transport.tasks import cancel

_LOG = logging.getLogger(__name__)

_NUM_THREADS: Final = 2
"""Jobs that run at once on a rank, so that an update need not wait for a push."""

_CANCEL: Final = "cancel"
_NUMBERS: Final = 1 << 29
"""Call numbers wrap around here, so that their tags fit 31 bits."""


class Call(NamedTuple):
    """One job on one rank.

    Attributes:
        data: the bytes that rank 0 has sent to this rank.
        exchange: sends and fills tensors; see `Messenger.exchange`.
    """

    data: Sequence[Payload]
    exchange: Callable[[Addressed, Addressed], None]


Job = Callable[..., Message | None]
"""Takes a `Call` and the arguments. It may raise ``DilocoError`` only after its last exchange."""

Transfer = Callable[..., Coroutine[Any, Any, Any]]
"""Takes the arguments, and returns a JSON value."""


class Calls:
    """The background channel of an island. Creating it is a collective.

    Attributes:
        machines: a number for the machine of each rank.
        jobs: this rank's function for each job, by name.
        transfers: this rank's coroutine function for each transfer, by name.
        held: the values that the calls work on.
        on_close: awaited in this rank's event loop before that ends, if it has run a transfer.
        failure: why the channel broke before it was closed, if it did.
    """

    def __init__(self, ranks: Ranks) -> None:
        self.rank, self.world_size = ranks.rank, ranks.world_size
        _, self.machines = ranks.share_distinct(machine.identity())
        self.jobs: dict[str, Job] = {}
        self.transfers: dict[str, Transfer] = {}
        self.held = HandleTable()
        self.on_close: Callable[[], Coroutine[Any, Any, None]] | None = None
        self.failure: DilocoError | None = None
        with _not_preempting():  # gloo's threads inherit it.
            self._messenger = Messenger(ranks.new_group())
        self._star, self._replies = ranks.new_star(), Replies(ranks.world_size - 1)
        self._timeout_s = ranks.timeout_s
        self._numbers = itertools.count()
        self._sending = threading.Lock()
        self._changed = threading.Condition()
        self._num_orders = 0
        self._is_closed = False
        self._threads: set[threading.Thread] = set()
        self._queue: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._stopped = asyncio.Event()
        self._running: dict[int, asyncio.Task[None]] = {}
        self._listener: threading.Thread | None = None
        # The process aborts if gloo wakes a thread while the interpreter shuts down.
        atexit.register(self.close)
        if ranks.is_root:
            self._start(partial(self._replies.collect, self._star.arrivals()))

    # -- on every rank ---------------------------------------------------------------------

    def serve(self) -> None:
        """Starts to answer rank 0. Call it once all jobs and transfers are registered."""
        if self.rank != ROOT_RANK:
            self._listener = self._start(self._listen)

    @contextlib.contextmanager
    def in_order(self) -> Iterator[None]:
        """Wraps an order of the training thread that uses `held`. No later call overtakes it."""
        try:
            yield
        finally:
            with self._changed:
                self._num_orders += 1
                self._changed.notify_all()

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

    def run(
        self, name: str, *arguments: object, data: Mapping[int, Sequence[Payload]] | None = None
    ) -> list[Message]:
        """Runs a job on all ranks, and returns their results by rank. It blocks.

        The caller must keep the handles of the values that the job uses until this returns.

        Raises:
            DilocoError: the first rank's error, or ``UNAVAILABLE`` if a rank is lost.
        """
        data = data or {}
        with self._watching():
            number, answers = self._post(name, arguments, data)
            tag, messenger = _data_tag(number), self._messenger
            sent = [messenger.send(rank, tag, x) for rank, x in data.items() if rank != ROOT_RANK]
            replies = [self._run_job(number, name, arguments, data.get(ROOT_RANK, ()))]
            for rank, (value, sizes) in enumerate(answers.result(self._timeout_s), start=1):
                replies.append(Message(value, messenger.receive(rank, tag, sizes)))
            for each in sent:
                each.wait()
        return _results(replies)

    async def transfer(self, name: str, *arguments: object, keep: object = None) -> list[Any]:
        """Runs a transfer on all ranks, on rank 0 in the current loop. It raises as `run`.

        Args:
            name: the transfer.
            *arguments: JSON values.
            keep: the handles of the values that it uses. They outlast a cancellation.
        """
        with self._watching():
            number, answers = self._post(name, arguments, {}, keep)
        try:
            own = await self.transfers[name](*arguments)
            with self._watching():
                others = [Message(value) for value, _ in await asyncio.wrap_future(answers)]
            return [own, *(x.value for x in _results(others))]
        finally:
            if not answers.done():
                with contextlib.suppress(DilocoError), self._watching():
                    self._post(_CANCEL, [number], {})

    def _post(
        self,
        name: str,
        arguments: Sequence[object],
        data: Mapping[int, Sequence[Payload]],
        keep: object = None,
    ) -> tuple[int, Future[list[Any]]]:
        with self._sending:
            if self._is_closed:
                raise self.failure or DilocoError(Reason.UNAVAILABLE, "the island has left")
            number, released = next(self._numbers) % _NUMBERS, self.held.take_released()
            answers = self._replies.expect(number, keep)
            sizes = {rank: list(map(len, x)) for rank, x in data.items()}
            self._star.send((number, name, arguments, self._num_orders, released, sizes))
        self.held.drop(released)
        return number, answers

    # -- on the other ranks ----------------------------------------------------------------

    def _listen(self) -> None:
        for _ in range(_NUM_THREADS):
            self._start(self._work)
        with contextlib.suppress(RuntimeError, OSError):  # Either end has closed or died.
            for _, request in self._star.arrivals():
                if not self._dispatch(request):
                    break
        for _ in range(_NUM_THREADS):
            self._queue.put(None)
        if self._loop is not None:
            self._loop.call_soon_threadsafe(self._stopped.set)

    def _dispatch(self, request: Sequence[Any]) -> bool:
        number, name, arguments, num_orders, released, sizes = request
        with self._changed:
            self._changed.wait_for(lambda: self._num_orders >= num_orders or self._is_closed)
            if self._is_closed:
                return False
        self.held.drop(released)
        if name in self.jobs:
            own = sizes.get(str(self.rank), ())
            data = self._messenger.receive(ROOT_RANK, _data_tag(number), own)
            run = partial(self._run_job, number, name, arguments, data)
            self._queue.put(lambda: self._reply(number, run()))
            return True
        if self._loop is None:
            self._loop = (loop_factory() or asyncio.new_event_loop)()
            self._start(self._run_loop)
        self._loop.call_soon_threadsafe(self._begin_transfer, number, name, arguments)
        return True

    def _work(self) -> None:
        while (work := self._queue.get()) is not None:
            with contextlib.suppress(DilocoError), self._watching():
                work()
            del work  # It refers to the bytes of the request.

    def _reply(self, number: int, reply: Message) -> None:
        with contextlib.suppress(DilocoError), self._watching():
            with self._sending:
                self._star.send((number, (reply.value, list(map(len, reply.data)))))
            self._messenger.send(ROOT_RANK, _data_tag(number), reply.data).wait()

    def _run_loop(self) -> None:
        async def serve() -> None:
            await self._stopped.wait()
            await cancel(*self._running.values())
            if self.on_close is not None:
                await self.on_close()

        loop = self._loop
        assert loop is not None, "the listener has made it"
        loop.set_default_executor(thread_pool(None, "island-transfers"))
        with asyncio.Runner(loop_factory=lambda: loop) as runner:
            runner.run(serve())

    def _begin_transfer(self, number: int, name: str, arguments: Sequence[Any]) -> None:
        if name == _CANCEL:
            if (task := self._running.get(arguments[0])) is not None:
                task.cancel()
            self._reply(number, Message())
            return

        def reply(task: asyncio.Task[Any]) -> None:
            del self._running[number]
            error = DilocoError(Reason.UNAVAILABLE, "cancelled") if task.cancelled() else None
            if (caught := error or task.exception()) is None:
                result = Message([None, task.result()])
            else:
                assert isinstance(caught, Exception), "others end the loop"
                result = self._failed(caught)
            self._reply(number, result)

        self._running[number] = asyncio.create_task(self.transfers[name](*arguments))
        self._running[number].add_done_callback(reply)

    # -- shared ----------------------------------------------------------------------------

    def _run_job(
        self, number: int, name: str, arguments: Sequence[object], data: Sequence[Payload]
    ) -> Message:
        call = Call(data, partial(self._messenger.exchange, _data_tag(number) + 1))
        try:
            result = self.jobs[name](call, *arguments) or Message()
        except DilocoError as error:
            return self._failed(error)
        return Message([None, result.value], result.data)

    def _failed(self, error: Exception) -> Message:
        if not isinstance(error, DilocoError):
            _LOG.error("rank %d: a transfer failed", self.rank, exc_info=error)
        return Message([encode_error(error, self.rank), None])

    @contextlib.contextmanager
    def _watching(self) -> Iterator[None]:
        """Breaks the channel after an unexpected error, because other ranks wait for this one."""
        try:
            with reaching_ranks():
                yield
        except Exception as error:
            failure = decode_error(encode_error(error, self.rank))
            if not self._is_closed:
                self.failure = failure
                is_loss = failure.reason is Reason.UNAVAILABLE
                _LOG.warning("rank %d: %s", self.rank, failure, exc_info=not is_loss)
            self._disconnect()
            raise failure from None

    def _disconnect(self) -> None:
        with self._changed:
            was_closed, self._is_closed = self._is_closed, True
            self._changed.notify_all()
        if not was_closed:
            self._star.disconnect()
            self._messenger.close()

    def _take_thread(self) -> threading.Thread | None:
        with self._changed:
            return self._threads.pop() if self._threads else None

    def _start(self, work: Callable[[], None]) -> threading.Thread:
        # A daemon, unlike the threads of an executor, for which the interpreter waits before it
        # calls `close`.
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
    """Keeps this thread, and those that it starts, from taking a busy core when they wake.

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
    """Returns the tag of a call's bytes. The next one is that of its exchanges."""
    return 2 * number


def _results(replies: Sequence[Message]) -> list[Message]:
    for reply in replies:
        if reply.value[0] is not None:
            raise decode_error(reply.value[0])
    return [Message(reply.value[1], reply.data) for reply in replies]
