"""Virtual time for many processes in one thread; each process has its own asyncio event loop.

The loops share one `Scheduler`, which runs their callbacks in an order that depends on the seed
alone. Freezing a process holds its callbacks back. Killing it holds them back for good, so no
``finally`` block runs, as after SIGKILL.
"""

import asyncio
import contextlib
import heapq
import itertools
import sys
from collections import deque
from collections.abc import AsyncGenerator, Callable, Coroutine, Iterator
from contextvars import Context
from typing import Any, Final

_TIMER_LATENESS_S: Final = 1e-6
"""Real timers fire after their time, never at it; code may rely on the clock having moved."""
_MAX_CALLBACKS: Final = 2_000_000
"""Far more than any simulation needs; beyond it, some task is spinning."""
_CALLBACKS_PER_INSTANT: Final = 10_000
"""Then the clock moves. A wait for less than its resolution sets no timer, and would never end."""
_MAX_CANCELLATIONS: Final = 1000


class Handle:
    """A scheduled callback; it offers as much of `asyncio.Handle` as asyncio itself uses."""

    __slots__ = ("args", "callback", "context", "is_cancelled", "loop")

    def __init__(
        self,
        loop: ProcessLoop | None,
        callback: Callable[..., object],
        args: tuple[Any, ...],
        context: Context | None,
    ) -> None:
        self.loop = loop
        self.callback = callback
        self.args = args
        self.context = context
        self.is_cancelled = False

    def cancel(self) -> None:
        """Keeps the callback from running."""
        self.is_cancelled = True


class Scheduler:
    """The virtual clock and the callbacks of all processes.

    Args:
        lateness_s: how long after its time the timer of a process fires.

    Attributes:
        now: virtual seconds since the start.
        loops: every event loop that was created, including those of dead processes.
        is_closed: True once `close` was called; no process starts any more.
    """

    def __init__(self, lateness_s: float = _TIMER_LATENESS_S) -> None:
        self.now = 0.0
        self.lateness_s = lateness_s
        self.is_closed = False
        self.loops: list[ProcessLoop] = []
        self.ready: deque[Handle] = deque()
        self.serial = itertools.count()
        self._timers: list[tuple[float, int, Handle]] = []
        self._generator_loops: dict[int, ProcessLoop] = {}
        self._running: ProcessLoop | None = None
        self._failure: BaseException | None = None
        self._num_callbacks = 0

    def call_later(self, delay_s: float, callback: Callable[..., object], *args: object) -> None:
        """Schedules a callback that belongs to no process."""
        self.call_at(self.now + delay_s, callback, *args)

    def call_at(self, when: float, callback: Callable[..., object], *args: object) -> None:
        """Like `call_later`, at an absolute time. Callbacks of equal time keep their order."""
        self.add_timer(when, Handle(None, callback, args, None))

    def add_timer(self, when: float, handle: Handle) -> None:
        """Queues a handle for a virtual time."""
        heapq.heappush(self._timers, (when, next(self.serial), handle))

    def fail(self, error: BaseException) -> None:
        """Makes `run` raise the error; an exception inside a process could be caught there."""
        self._failure = self._failure or error

    def run(self, until: float, is_done: Callable[[], bool] | None = None) -> bool:
        """Advances the clock to ``until``, or to the first idle moment at which ``is_done``.

        Returns:
            Whether ``is_done`` came true.

        Raises:
            BaseException: the first error given to `fail`.
        """
        timers = self._timers
        with self._activated():
            while True:
                self._run_ready()
                if self._failure is not None:
                    raise self._failure
                if is_done is not None and is_done():
                    return True
                while timers and timers[0][2].is_cancelled:
                    heapq.heappop(timers)
                if not timers or timers[0][0] > until:
                    self.now = max(self.now, until)
                    return False
                when, _, handle = heapq.heappop(timers)
                self.now = max(self.now, when)
                self.ready.append(handle)

    def close(self) -> None:
        """Unwinds the tasks of all processes, dead ones too, and ignores what they raise.

        Left to the garbage collector, their ``finally`` blocks would run without an event loop.
        """
        self.is_closed = True
        self._num_callbacks = 0
        for loop in self.loops:
            loop.is_alive = False
            loop.resume()
        with self._activated():
            for _ in range(_MAX_CANCELLATIONS):
                with contextlib.suppress(Exception):
                    self._run_ready()
                for loop in self.loops:
                    loop.tasks = [task for task in loop.tasks if task.cancel()]
                if not self.ready and not any(loop.tasks for loop in self.loops):
                    return
        raise AssertionError("a task ignores its cancellation")

    def _run_ready(self) -> None:
        ready = self.ready
        num_before = self._num_callbacks
        while ready:
            handle = ready.popleft()
            if handle.is_cancelled:
                continue
            loop = handle.loop
            if loop is not None:
                if loop.is_paused:
                    loop.held_back.append(handle)
                    continue
                if loop is not self._running:
                    self._running = loop
                    asyncio._set_running_loop(loop)
            self._num_callbacks += 1
            assert self._num_callbacks < _MAX_CALLBACKS, f"{handle.callback} is spinning"
            if (self._num_callbacks - num_before) % _CALLBACKS_PER_INSTANT == 0:
                self.now += self.lateness_s
            if handle.context is None:
                handle.callback(*handle.args)
            else:
                handle.context.run(handle.callback, *handle.args)

    @contextlib.contextmanager
    def _activated(self) -> Iterator[None]:
        hooks = sys.get_asyncgen_hooks()
        outer_loop = asyncio._get_running_loop()
        sys.set_asyncgen_hooks(self._on_generator_started, self._on_generator_dropped)
        try:
            yield
        finally:
            self._running = None
            asyncio._set_running_loop(outer_loop)
            sys.set_asyncgen_hooks(*hooks)

    def _on_generator_started(self, generator: AsyncGenerator[Any, Any]) -> None:
        assert self._running is not None, "only processes iterate asynchronously"
        self._generator_loops[id(generator)] = self._running

    def _on_generator_dropped(self, generator: AsyncGenerator[Any, Any]) -> None:
        """Closes an abandoned generator in a task of its process, as asyncio does."""
        loop = self._generator_loops.pop(id(generator))
        # After `close`, the task would never start, which Python 3.13 and later warn about.
        if not self.is_closed or self._running is not None:
            loop.create_task(generator.aclose())


class _Task(asyncio.Task[Any]):
    """Hashed by creation order instead of address, so sets of tasks iterate alike in every run."""

    def __init__(self, work: Coroutine[Any, Any, Any], loop: ProcessLoop, **options: Any) -> None:
        self._serial = next(loop.scheduler.serial)
        super().__init__(work, loop=loop, **options)

    def __hash__(self) -> int:
        return self._serial


class ProcessLoop(asyncio.AbstractEventLoop):
    """The event loop of one run of a process, from its start to its death. It has no sockets.

    Attributes:
        process: the process that this is a run of.
        is_alive: False once the run was killed. The callback in which that happened runs to its
            end, so everything that leaves a process checks this first.
        is_paused: whether callbacks are held back, because the run is frozen or dead.
        held_back: those callbacks, in order.
        frozen_until: virtual time at which the latest freeze ends.
        on_kill: callbacks that reset its open connections.
        tasks: all its tasks; the references keep those of a dead run from being finalized.
    """

    def __init__(self, process: Process) -> None:
        self.process = process
        self.scheduler = process.scheduler
        self.is_alive = True
        self.is_paused = False
        self.held_back: list[Handle] = []
        self.frozen_until = 0.0
        self.on_kill: dict[object, Callable[[], None]] = {}
        self.tasks: list[asyncio.Task[Any]] = []
        self._ready = self.scheduler.ready
        self.scheduler.loops.append(self)

    @property
    def sends_at(self) -> float:
        """When a message sent now leaves: later if the run froze within the current callback."""
        return max(self.scheduler.now, self.frozen_until)

    def point(self, name: str) -> None:
        """Passes a fault point, at which this run may be killed or frozen."""
        if self.process.on_point is not None and self.is_alive:
            self.process.on_point(name)

    def resume(self) -> None:
        """Releases the callbacks that were held back."""
        self.is_paused = False
        self._ready.extend(self.held_back)
        self.held_back.clear()

    def unretrieved_errors(self) -> list[BaseException | None]:
        """Returns the errors of tasks whose result was never read."""
        return [task.exception() for task in self.tasks if task._log_traceback]

    # The methods below implement `asyncio.AbstractEventLoop`.

    def time(self) -> float:
        """Returns virtual seconds."""
        return self.scheduler.now

    def call_soon(  # type: ignore[override]
        self, callback: Callable[..., object], *args: object, context: Context | None = None
    ) -> Handle:
        """Schedules a callback for the current instant."""
        handle = Handle(self, callback, args, context)
        self._ready.append(handle)
        return handle

    call_soon_threadsafe = call_soon  # type: ignore[assignment]

    def call_at(  # type: ignore[override]
        self,
        when: float,
        callback: Callable[..., object],
        *args: object,
        context: Context | None = None,
    ) -> Handle:
        """Schedules a callback for a virtual time."""
        handle = Handle(self, callback, args, context)
        self.scheduler.add_timer(when + self.scheduler.lateness_s, handle)
        return handle

    def call_later(  # type: ignore[override]
        self,
        delay: float,
        callback: Callable[..., object],
        *args: object,
        context: Context | None = None,
    ) -> Handle:
        """Schedules a callback after virtual seconds."""
        return self.call_at(self.scheduler.now + delay, callback, *args, context=context)

    def create_future(self) -> asyncio.Future[Any]:
        """Returns a future of this loop."""
        return asyncio.Future(loop=self)

    def create_task(self, coro: Any, **options: Any) -> asyncio.Task[Any]:
        """Starts a task."""
        task = _Task(coro, self, **options)
        self.tasks.append(task)
        return task

    def run_in_executor(
        self, executor: object, func: Callable[..., object], *args: object
    ) -> asyncio.Future[Any]:
        """Runs a function in the next turn of the loop instead of in a thread."""
        future = self.create_future()
        self.call_soon(complete, future, lambda: func(*args))
        return future

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        """Ignores the reports of finalizers; `unretrieved_errors` finds the same errors earlier."""

    def get_debug(self) -> bool:
        """Returns False."""
        return False

    def is_closed(self) -> bool:
        """Returns False."""
        return False


def complete(future: asyncio.Future[Any], job: Callable[[], object]) -> None:
    """Runs a job and gives its result or error to the future, unless that was cancelled."""
    try:
        result = job()
    except Exception as error:
        if not future.done():
            future.set_exception(error)
    else:
        if not future.done():
            future.set_result(result)


class Process:
    """A process that can be killed (SIGKILL), frozen (SIGSTOP) and started again.

    Args:
        scheduler: virtual time.
        name: its host name in the simulated network.

    Attributes:
        loop: event loop of its current or latest run; set by `start`.
        num_starts: how often it was started.
        on_point: called with the name of every fault point that it passes.
    """

    loop: ProcessLoop

    def __init__(self, scheduler: Scheduler, name: str) -> None:
        self.scheduler = scheduler
        self.name = name
        self.num_starts = 0
        self.on_point: Callable[[str], None] | None = None

    @property
    def is_alive(self) -> bool:
        """Whether it was started and not killed since."""
        return self.num_starts > 0 and self.loop.is_alive

    @property
    def is_running(self) -> bool:
        """Whether it is alive and not frozen."""
        return self.is_alive and not self.loop.is_paused

    def start(self) -> None:
        """Starts a new run, unless the process is alive."""
        if not self.is_alive and not self.scheduler.is_closed:
            self.num_starts += 1
            self.loop = ProcessLoop(self)  # type: ignore[abstract]
            self.spawn(self.main())

    async def main(self) -> None:
        """The program of the process; subclasses override it."""

    def spawn(self, work: Coroutine[Any, Any, object]) -> None:
        """Starts a task in the current run; an error in it fails the simulation."""
        self.loop.create_task(work).add_done_callback(self._check_task)

    def kill(self) -> None:
        """Ends the current run without any clean-up; does nothing to a dead process."""
        if self.is_alive:
            loop = self.loop
            loop.is_alive = False
            loop.is_paused = True
            for reset in list(loop.on_kill.values()):
                reset()

    def freeze(self, seconds: float) -> None:
        """Stops the current run for a while; does nothing to a dead process."""
        if self.is_alive:
            loop = self.loop
            loop.is_paused = True
            loop.frozen_until = max(loop.frozen_until, self.scheduler.now + seconds)
            self.scheduler.call_at(loop.frozen_until, self._thaw, loop)

    def _thaw(self, loop: ProcessLoop) -> None:
        if loop.is_alive and loop.frozen_until <= self.scheduler.now:
            loop.resume()

    def _check_task(self, task: asyncio.Task[object]) -> None:
        if not task.cancelled() and (error := task.exception()) is not None:
            self.scheduler.fail(error)
