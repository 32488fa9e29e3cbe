"""Runs the tasks of a corpus on all cores, except those that an earlier attempt finished."""

from __future__ import annotations

import dataclasses
import math
import multiprocessing
import os
import shutil
import signal
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import FIRST_EXCEPTION, BrokenExecutor, ProcessPoolExecutor, wait
from contextlib import contextmanager, suppress
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, Final

from decoupled_diloco.errors import DilocoError, Reason, UsageError
from decoupled_diloco.storage.files import storage_errors
from learner_client.train.sources.reading import Reading
from learner_client.train.tokens import parts
from learner_client.train.tokens.parts import Part, Task, finished_part, run_task

OnProgress = Callable[[int, int], None]
"""Receives the stored bytes that were read so far, and the size of all files."""

_PROGRESS_EVERY_S: Final = 0.2
_MAX_PIECES_AT_ONCE: Final = 8
"""A tokenizer needs over 100 MB for each piece."""
_worker: dict[str, Any] = {}
"""In a worker process, the arguments that all its tasks share."""


def usable_cores() -> int:
    """Returns the cores of this process, within the CPU limit of its container."""
    count = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count()
    with suppress(OSError, ValueError):
        quota, period = map(int, Path("/sys/fs/cgroup/cpu.max").read_bytes().split())
        return min(count or 1, math.ceil(quota / period))
    return count or 1


@contextmanager
def parts_folder(destination: Path, tasks: Sequence[Task]) -> Iterator[Path]:
    """Yields the folder for the parts of a corpus. It outlasts the failure of a large job."""
    folder = destination.with_name(f".{destination.name}.parts")
    with storage_errors(destination, "writing"):
        is_kept = folder.exists() or _is_large(tasks)
        folder.mkdir(parents=True, exist_ok=True)
    try:
        yield folder
        is_kept = False
    finally:
        if not is_kept:
            shutil.rmtree(folder, ignore_errors=True)


def run_tasks(
    tasks: Sequence[Task], reading: Reading, folder: Path, on_progress: OnProgress
) -> list[Part]:
    """Returns the result of each task. Raises like `run_task`."""
    pending = [x for x in tasks if finished_part(x, reading, folder) is None]
    total = sum(x.size for x in tasks)
    before = total - sum(x.size for x in pending)
    cores = usable_cores()
    num_workers = min(cores, len(pending)) if _is_large(pending) else 1
    threads = cores // num_workers
    reading = dataclasses.replace(reading, pieces_at_once=min(threads, _MAX_PIECES_AT_ONCE))
    if num_workers > 1:
        _run_in_pool(
            pending, reading, folder, num_workers, lambda x: on_progress(before + x, total)
        )
    else:
        for task in pending:
            _run_counted(task, reading, folder, before, lambda x: on_progress(x, total))
            before += task.size
    results = [part for x in tasks if (part := finished_part(x, reading, folder))]
    if len(results) < len(tasks):
        raise DilocoError(Reason.STORAGE_FAILED, f"files vanished from {folder}; prepare again")
    return results


def _is_large(tasks: Sequence[Task]) -> bool:
    return sum(x.size for x in tasks) >= parts.PART_BYTES


def _run_counted(
    task: Task, reading: Reading, folder: Path, done: int, report: Callable[[int], None]
) -> None:
    end = done + task.size

    def advance(num_bytes: int) -> None:
        nonlocal done
        done = min(done + num_bytes, end)
        report(done)

    run_task(task, reading, folder, advance)
    report(end)  # The unused columns of a table are never read.


def _run_in_pool(
    tasks: Sequence[Task],
    reading: Reading,
    folder: Path,
    num_workers: int,
    report: Callable[[int], None],
) -> None:
    # A fork would inherit the threads of fsspec and of the tokenizer in an unusable state.
    context = multiprocessing.get_context("spawn")
    done = context.RawArray("q", len(tasks))
    lifeline, own_end = context.Pipe(duplex=False)
    shared = {"reading": reading, "folder": folder, "done": done}
    arguments = (shared, lifeline, -(-usable_cores() // num_workers))
    with lifeline, ProcessPoolExecutor(num_workers, context, _start, arguments) as pool, own_end:
        try:
            running = {pool.submit(_work, number, task) for number, task in enumerate(tasks)}
            while running:
                finished, running = wait(running, _PROGRESS_EVERY_S, FIRST_EXCEPTION)
                for failure in filter(None, (x.result() for x in finished)):
                    kind, reason, message = failure
                    raise kind(reason, message)
                report(sum(done))
            pool.shutdown()
        except BrokenExecutor as error:
            raise DilocoError(
                Reason.UNAVAILABLE,
                "a process that reads the data died, perhaps for lack of memory; prepare again to "
                "continue, on fewer cores if need be (see taskset)",
            ) from error


def _start(shared: dict[str, Any], lifeline: Connection, num_threads: int) -> None:
    """Sets up a worker, which exits when the parent closes the lifeline or dies."""

    def follow_parent() -> None:
        lifeline.poll(None)
        os._exit(1)

    signal.signal(signal.SIGINT, signal.SIG_IGN)
    os.environ.setdefault("RAYON_NUM_THREADS", str(num_threads))
    threading.Thread(target=follow_parent, daemon=True).start()
    _worker.update(shared)


def _work(number: int, task: Task) -> tuple[type[DilocoError], Reason, str] | None:
    """Runs a task in a worker. Returns the fields of its error, which cannot itself be sent."""

    def report(num_bytes: int) -> None:
        _worker["done"][number] = num_bytes

    try:
        _run_counted(task, _worker["reading"], _worker["folder"], 0, report)
    except DilocoError as error:
        kind = UsageError if isinstance(error, UsageError) else DilocoError
        return kind, error.reason, error.message
    return None
