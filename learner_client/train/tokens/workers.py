"""Runs the tasks of a corpus on all cores, except those that an earlier attempt finished.

`parts_folder` opens a scratch folder beside the corpus. `run_tasks` skips each task whose part is
already there, and runs the others in this process or, if they are large, in workers. A part counts
as finished once its JSON file exists, which is written last. The folder is removed when the corpus
is complete, or when a small job fails.
"""

import dataclasses
import math
import shutil
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import FIRST_EXCEPTION, ThreadPoolExecutor, wait
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from pathlib import Path
from typing import Final

from decoupled_diloco import machine, presence
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.files import storage_errors
from learner_client.train.sources.reading import Reading
from learner_client.train.sources.streams import OnBytes
from learner_client.train.tokenizer import HFTokenizer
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
    pending = {n: x for n, x in enumerate(tasks) if finished_part(x, reading, folder) is None}
    done = [0 if number in pending else task.size for number, task in enumerate(tasks)]
    total = sum(task.size for task in tasks)
    cores = usable_cores()
    num_workers = min(cores, len(pending)) if _is_large(pending.values()) else 1
    pieces_at_once = min(cores // num_workers, _MAX_PIECES_AT_ONCE)
    reading = dataclasses.replace(reading, pieces_at_once=pieces_at_once)
    waiting = deque([*pending.items(), *[None] * num_workers])  # Each None ends one worker.

    def count(number: int, num_bytes: int) -> None:
        done[number] = min(done[number] + num_bytes, tasks[number].size)
        if num_workers == 1:
            on_progress(sum(done), total)

    def feed(run: Callable[[Task, OnBytes], None]) -> None:
        for number, task in iter(waiting.popleft, None):
            run(task, partial(count, number))
            count(number, task.size)  # The unused columns of a table are never read.

    if num_workers == 1:
        feed(lambda task, on_bytes: run_task(task, reading, folder, on_bytes))
    else:
        if isinstance(reading.tokenizer, HFTokenizer):
            with storage_errors(folder, "writing"):
                reading.tokenizer.save(folder)
        start = partial(WorkerProcess, reading, folder, math.ceil(cores / num_workers))
        # The workers are killed first, which ends the threads, and only then are the pipes closed.
        with ExitStack() as pipes, ThreadPoolExecutor(num_workers) as threads, ExitStack() as kills:
            running = set()
            for _ in range(num_workers):
                worker = pipes.enter_context(closing(start()))
                kills.callback(worker.kill)
                running.add(threads.submit(feed, worker.run))
            while running:
                finished, running = wait(running, _PROGRESS_EVERY_S, FIRST_EXCEPTION)
                for future in finished:
                    future.result()
                on_progress(sum(done), total)
    results = [part for x in tasks if (part := finished_part(x, reading, folder))]
    if len(results) < len(tasks):
        raise DilocoError(Reason.STORAGE_FAILED, f"files vanished from {folder}; prepare again")
    return results


def _is_large(tasks: Iterable[Task]) -> bool:
    return sum(x.size for x in tasks) >= parts.PART_BYTES
