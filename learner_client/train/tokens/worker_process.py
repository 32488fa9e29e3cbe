"""A process that runs tasks of a corpus, and the parent's handle on it.

They exchange lines of JSON over pipes. The parent sends the tokenizer's name and the `Reading`,
and then one task at a time. The worker answers each with ``progress``, and then ``done`` or
``error``. It exits as soon as its input closes, so it does not outlive a parent that is killed.
"""

import dataclasses
import json
import os
import queue
import signal
import subprocess
import sys
import threading
import traceback
from contextlib import suppress
from pathlib import Path
from typing import IO, Any, Final

import msgspec
import numpy as np

from decoupled_diloco.errors import DilocoError, Reason, UsageError
from learner_client.train.sources.reading import Reading
from learner_client.train.sources.streams import OnBytes, read_errors
from learner_client.train.tokenizer import load_tokenizer
from learner_client.train.tokens.parts import Task, run_task

_PROGRESS_BYTES: Final = 1 << 20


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


def _serve(requests: queue.SimpleQueue[bytes], replies: IO[bytes], folder: Path) -> None:
    tokenizer, fields = json.loads(requests.get())
    reading = Reading(**fields | {"tokenizer": load_tokenizer(tokenizer, folder)})
    num_unreported = 0

    def report(num_bytes: int) -> None:
        """Reports in large steps. A message for each read would cost more than the read."""
        nonlocal num_unreported
        num_unreported += num_bytes
        if num_unreported >= _PROGRESS_BYTES:
            _send(replies, ["progress", num_unreported])
            num_unreported = 0

    while True:
        run_task(_decode_task(requests.get()), reading, folder, report)
        num_unreported = 0
        _send(replies, ["done"])


def _main() -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # The parent handles Ctrl-C.
    requests: queue.SimpleQueue[bytes] = queue.SimpleQueue()
    threading.Thread(target=_receive, args=(requests,), daemon=True).start()
    with open(int(sys.argv[2]), "wb") as replies:
        try:
            _serve(requests, replies, Path(sys.argv[1]))
        except DilocoError as error:
            is_usage = isinstance(error, UsageError)
            _send(replies, ["error", is_usage, error.reason, error.message, error.details])
        except Exception:  # Printed here, because the parent kills a worker whose pipe closes.
            traceback.print_exc()


if __name__ == "__main__":
    _main()
