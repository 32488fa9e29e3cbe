"""Runs the tasks of a corpus on all cores, except those that an earlier attempt finished.

`parts_folder` opens a scratch folder beside the corpus. `run_tasks` skips each task whose part is
already there, and runs the others in this process or, if they are large, in workers. A part counts
as finished once its JSON file exists, which is written last. The folder is removed when the corpus
is complete, or when a small job fails.
"""

import dataclasses
import math
import queue
import shutil
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import FIRST_EXCEPTION, ThreadPoolExecutor, wait
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Final

from decoupled_diloco import machine, presence
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.files import storage_errors
from learner_client.train.sources.reading import Reading
from learner_client.train.sources.streams import OnBytes
from learner_client.train.tokenizer import ByteTokenizer, HFTokenizer
from learner_client.train.tokens import parts
from learner_client.train.tokens.parts import Part, Task, finished_part, run_task
from learner_client.train.tokens.worker_process import WorkerProcess

OnProgress = Callable[[int, int], None]
"""Receives the stored bytes that were read so far, and the size of all files."""

_PROGRESS_EVERY_S: Final = 0.2
_MAX_PIECES_AT_ONCE: Final = 8
"""A tokenizer needs over 100 MB for each piece."""


def usable_cores() -> int:
    """Returns the cores of this process, within the CPU limit of its container."""
    return math.ceil(machine.cores())


@contextmanager
def parts_folder(destination: Path, tasks: Sequence[Task]) -> Iterator[Path]:
    """Yields the folder for the parts of a corpus. It outlasts the failure of a large job."""
    folder = destination.with_name(f".{destination.name}.parts")
    with storage_errors(destination, "writing"):
        is_kept = presence.exists(folder) or _is_large(tasks)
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
    # A worker cannot rebuild a tokenizer of the caller's own class.
    is_portable = type(reading.tokenizer) in {ByteTokenizer, HFTokenizer, type(None)}
    num_workers = min(cores, len(pending)) if is_portable and _is_large(pending) else 1
    threads = cores // num_workers
    reading = dataclasses.replace(reading, pieces_at_once=min(threads, _MAX_PIECES_AT_ONCE))
    if num_workers > 1:
        _run_in_workers(
            pending, reading, folder, num_workers, lambda x: on_progress(before + x, total)
        )
    else:
        for task in pending:
            run = partial(run_task, task, reading, folder)
            _run_counted(run, task.size, before, lambda x: on_progress(x, total))
            before += task.size
    results = [part for x in tasks if (part := finished_part(x, reading, folder))]
    if len(results) < len(tasks):
        raise DilocoError(Reason.STORAGE_FAILED, f"files vanished from {folder}; prepare again")
    return results


def _is_large(tasks: Sequence[Task]) -> bool:
    return sum(x.size for x in tasks) >= parts.PART_BYTES


def _run_counted(
    run: Callable[[OnBytes], None], size: int, done: int, report: Callable[[int], None]
) -> None:
    end = done + size

    def advance(num_bytes: int) -> None:
        nonlocal done
        done = min(done + num_bytes, end)
        report(done)

    run(advance)
    report(end)  # The unused columns of a table are never read.


def _run_in_workers(
    tasks: Sequence[Task],
    reading: Reading,
    folder: Path,
    num_workers: int,
    report: Callable[[int], None],
) -> None:
    if isinstance(reading.tokenizer, HFTokenizer):
        with storage_errors(folder, "writing"):
            reading.tokenizer.save(folder)
    done = [0] * len(tasks)
    waiting: queue.SimpleQueue[tuple[int, Task]] = queue.SimpleQueue()
    for numbered in enumerate(tasks):
        waiting.put(numbered)

    def feed(worker: WorkerProcess) -> None:
        with suppress(queue.Empty):
            while True:
                number, task = waiting.get_nowait()
                record = partial(done.__setitem__, number)
                _run_counted(partial(worker.run, task), task.size, 0, record)

    num_threads = math.ceil(usable_cores() / num_workers)
    # The workers are killed first, which ends the threads, and only then are the pipes closed.
    with ExitStack() as pipes, ThreadPoolExecutor(num_workers) as threads, ExitStack() as kills:
        running = set()
        for _ in range(num_workers):
            worker = pipes.enter_context(closing(WorkerProcess(reading, folder, num_threads)))
            kills.callback(worker.kill)
            running.add(threads.submit(feed, worker))
        while running:
            finished, running = wait(running, _PROGRESS_EVERY_S, FIRST_EXCEPTION)
            for future in finished:
                future.result()
            report(sum(done))
