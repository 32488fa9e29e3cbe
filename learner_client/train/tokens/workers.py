"""Runs the tasks of a corpus on all cores, except those that an earlier attempt finished.

`parts_folder` opens a scratch folder beside the corpus. `run_tasks` skips each task whose part is
already there, and runs the others in this process or, if they are large, in workers. A part counts
as finished once its JSON file exists, which is written last. The folder is removed when the corpus
is complete, or when a small job fails.

A worker is this module as a program. It exchanges lines of JSON with its parent, which sends the
tokenizer's name and the `Reading`, and then one task at a time. The worker answers each with
``progress``, and then ``done`` or ``error``. It exits as soon as its input closes, so it does not
outlive a parent that is killed.
"""

import dataclasses
import json
import math
import os
import queue
import shutil
import signal
import subprocess
import sys
import threading
import traceback
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import FIRST_EXCEPTION, ThreadPoolExecutor, wait
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import IO, Any, Final

import msgspec
import numpy as np

from decoupled_diloco import machine, presence
from decoupled_diloco.errors import DilocoError, Reason, UsageError
from decoupled_diloco.files import storage_errors
from learner_client.train.sources.reading import Reading
from learner_client.train.sources.streams import OnBytes, read_errors
from learner_client.train.tokenizer import HFTokenizer, load_tokenizer
from learner_client.train.tokens import parts
from learner_client.train.tokens.parts import Part, Task, finished_part, run_task

OnProgress = Callable[[int, int], None]
"""Receives the stored bytes that were read so far, and the size of all files."""


_PROGRESS_EVERY_S: Final = 0.2
_PROGRESS_BYTES: Final = 1 << 20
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


class WorkerProcess:
    """Starts a worker. Another thread may call `kill` to interrupt `run`.

    Args:
        reading: how files become tokens.
        folder: holds the saved tokenizer, and receives the parts.
        num_threads: threads of the tokenizer.
    """

    def __init__(self, reading: Reading, folder: Path, num_threads: int) -> None:
        environment = {"RAYON_NUM_THREADS": str(num_threads), **os.environ}
        # The worker imports what the parent does, whatever scripts lie in the working directory.
        environment["PYTHONPATH"] = os.pathsep.join(map(os.path.abspath, sys.path))
        ours, theirs = os.pipe()  # Libraries may print to the standard output.
        self._replies = os.fdopen(ours, "rb")
        try:
            self._process = subprocess.Popen(
                [sys.executable, "-Pm", __name__, str(folder), str(theirs)],
                stdin=subprocess.PIPE,
                pass_fds=[theirs],
                env=environment,
            )
        finally:
            os.close(theirs)
        assert self._process.stdin is not None
        self._requests = self._process.stdin
        tokenizer = reading.tokenizer.name if reading.tokenizer else ""
        _send(self._requests, [tokenizer, dataclasses.replace(reading, tokenizer=None)])

    def run(self, task: Task, on_bytes: OnBytes) -> None:
        """Runs a task. Raises like `run_task`, and UNAVAILABLE if the worker dies."""
        _send(self._requests, task)
        while (line := self._replies.readline()).endswith(b"\n"):
            match json.loads(line):
                case ["progress", num_bytes]:
                    on_bytes(num_bytes)
                case ["done"]:
                    return
                case ["error", is_usage, reason, message, details]:
                    kind = UsageError if is_usage else DilocoError
                    raise kind(Reason(reason), message, **details)
        raise DilocoError(
            Reason.UNAVAILABLE,
            f"the process that read {task.listed_files[0].file.name} died, perhaps for lack of "
            "memory; prepare again to continue, on fewer cores if need be (see taskset)",
        )

    def kill(self) -> None:
        """Ends the process. The parts that it finished remain."""
        self._process.kill()

    def close(self) -> None:
        """Closes the pipes, and waits for the process to exit."""
        with suppress(BrokenPipeError):
            self._requests.close()
        self._replies.close()
        self._process.wait()


def _send(pipe: IO[bytes], message: object) -> None:
    with suppress(BrokenPipeError):  # Each side learns of the other's death when it reads.
        pipe.write(json.dumps(msgspec.to_builtins(message, enc_hook=_encode)).encode() + b"\n")
        pipe.flush()


def _encode(value: Any) -> str:  # noqa: ANN401 - a type of NumPy, or a file system of fsspec
    return str(value.str if isinstance(value, np.dtype) else value.to_json())


def _decode_task(line: bytes) -> Task:
    values = json.loads(line)
    for file in (listed["file"] for listed in values["listed_files"]):
        if file["filesystem"]:
            import fsspec  # noqa: PLC0415 - slow to import, and needed only for URLs

            with read_errors(file["name"]):
                file["filesystem"] = fsspec.AbstractFileSystem.from_json(file["filesystem"])
    return msgspec.convert(values, Task, dec_hook=lambda _, dtype: np.dtype(dtype))


def _receive(requests: queue.SimpleQueue[bytes]) -> None:
    # A thread that blocks on sys.stdin itself would abort the interpreter's shutdown.
    with open(sys.stdin.fileno(), "rb", closefd=False) as pipe:
        while (line := pipe.readline()).endswith(b"\n"):
            requests.put(line)
    os._exit(0)


def _main() -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # The parent handles Ctrl-C.
    requests: queue.SimpleQueue[bytes] = queue.SimpleQueue()
    threading.Thread(target=_receive, args=(requests,), daemon=True).start()
    folder = Path(sys.argv[1])
    num_unreported = 0

    def report(num_bytes: int) -> None:
        """Reports in large steps. A message for each read would cost more than the read."""
        nonlocal num_unreported
        num_unreported += num_bytes
        if num_unreported >= _PROGRESS_BYTES:
            _send(replies, ["progress", num_unreported])
            num_unreported = 0

    with open(int(sys.argv[2]), "wb") as replies:
        try:
            tokenizer, fields = json.loads(requests.get())
            reading = Reading(**fields | {"tokenizer": load_tokenizer(tokenizer, folder)})
            while True:
                run_task(_decode_task(requests.get()), reading, folder, report)
                num_unreported = 0
                _send(replies, ["done"])
        except DilocoError as error:
            is_usage = isinstance(error, UsageError)
            _send(replies, ["error", is_usage, error.reason, error.message, error.details])
        except Exception:  # Printed here, because the parent kills a worker whose pipe closes.
            traceback.print_exc()


if __name__ == "__main__":
    _main()
