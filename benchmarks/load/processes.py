"""The processes in which the learners of the load proof run."""

import logging
import multiprocessing
import signal
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from multiprocessing.queues import SimpleQueue
from multiprocessing.synchronize import Event

from benchmarks.harness.process import END_S
from benchmarks.load.stubs import Plan, Tally, run_stubs


@contextmanager
def stub_processes(
    plans: Sequence[Plan],
) -> Iterator[tuple[Event, Event, Callable[[], list[Tally]]]]:
    """Learners in processes of their own: what lets them come and go, what ends them, tallies."""
    context = multiprocessing.get_context("spawn")
    go = context.Event()
    stop = context.Event()
    results = context.SimpleQueue()
    processes = [
        context.Process(target=_run, args=(plan, go, stop, results), daemon=True) for plan in plans
    ]
    try:
        for process in processes:
            process.start()
        yield go, stop, lambda: [results.get() for _ in plans]
    finally:
        stop.set()
        for process in processes:
            process.join(END_S)
            if process.is_alive():
                process.kill()


def _run(plan: Plan, go: Event, stop: Event, results: SimpleQueue[Tally]) -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    # A learner killed during a call would log to stderr that its connection was closed.
    logging.getLogger().addHandler(logging.NullHandler())
    try:
        results.put(run_stubs(plan, go, stop))
    except BaseException as error:
        results.put(Tally(failures=[f"a process of learners failed: {error!r}"]))
        raise
