"""Replays each learner process of a tape in its own operating-system process.

Commands are sent over a socket pair as JSON plus safetensors. Only `take` and `end` are answered,
so the learners of a round train in parallel.
"""

import dataclasses
import json
import socket
import subprocess
import sys
from collections import Counter
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import torch

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.layout import layout_in
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.v1.trace_pb2 import TraceEntry
from diloco_fleet.replay.host import LocalHost, use_threads
from diloco_fleet.replay.script import Copy, Kind, Train
from diloco_fleet.replay.traces import ProcessId
from diloco_fleet.replay.trainer import ShippedTrainer
from learner_client.checkpoint.outline import Tensors
from learner_client.model.inner_state import decode_state, encode_state
from learner_client.train.setup import setup_of


def _send(connection: Connection, message: list[object], tensors: Tensors | None = None) -> None:
    connection.send_bytes(json.dumps(message).encode())
    connection.send_bytes(encode_state(tensors) if tensors else b"")


def _receive(connection: Connection) -> tuple[list[Any], Tensors]:
    message = json.loads(connection.recv_bytes())
    payload = connection.recv_bytes()
    return message, decode_state(payload) if payload else {}


class _Child:
    def __init__(self) -> None:
        ours, theirs = socket.socketpair()
        with theirs:
            self._popen = subprocess.Popen(
                [sys.executable, "-m", "diloco_fleet.replay.processes", str(theirs.fileno())],
                pass_fds=[theirs.fileno()],
                stdin=subprocess.DEVNULL,
                start_new_session=True,
            )
        self._connection = Connection(ours.detach())

    def order(self, message: list[object], tensors: Tensors | None = None) -> None:
        try:
            _send(self._connection, message, tensors)
        except OSError:
            self.answer()  # raises the child's error

    def answer(self) -> tuple[list[Any], Tensors]:
        try:
            message, tensors = _receive(self._connection)
        except OSError, EOFError:
            raise DilocoError(
                Reason.UNAVAILABLE,
                f"learner process {self._popen.pid} ended with {self._popen.wait()}; a replay "
                "needs every learner: start it again",
            ) from None
        if message[0] == "error":
            raise DilocoError(Reason(message[1]), message[2])
        return message, tensors

    def close(self) -> None:
        self._popen.kill()
        self._popen.wait()
        self._connection.close()


class ProcessHost:
    """A `Host` that runs the shipped trainer in child processes. Call `close` when done.

    Args:
        run: settings of the run, with those of the trainer.
        data: folder of the corpus.
        device: where the learners compute.
        num_ahead: processes to start in advance, because each start takes seconds.
    """

    def __init__(self, run: RunSettings, data: Path, device: str, num_ahead: int) -> None:
        self._start: list[object] = [
            dataclasses.asdict(run),
            str(data),
            device,
            torch.get_num_threads(),
        ]
        self._children: dict[ProcessId, _Child] = {}
        self._holds: Counter[ProcessId] = Counter()
        """References to each child: one until its end, and one per copy that it holds."""
        self._num_tokens = 0
        self._spare = [_Child() for _ in range(num_ahead)]

    def follow(self, process_id: ProcessId, entry: TraceEntry, brought: Tensors) -> None:
        """See `Host`."""
        if process_id not in self._children:
            self._children[process_id] = self._spare.pop() if self._spare else _Child()
            self._holds[process_id] = 1
            self._children[process_id].order(self._start)
        self._children[process_id].order(["follow", entry.SerializeToString().hex()], brought)

    def train(self, train: Train) -> None:
        """See `Host`."""
        self._children[train.process_id].order(["train", *train[1:]])

    def copy(self, copy: Copy) -> None:
        """See `Host`."""
        self._holds[copy.process_id] += 1
        self._children[copy.process_id].order(["copy", *copy[1:]])

    def take(self, copy: Copy) -> Tensors:
        """See `Host`."""
        self._children[copy.process_id].order(["take", *copy[1:]])
        _, tensors = self._children[copy.process_id].answer()
        self.end(copy.process_id)
        return tensors

    def end(self, process_id: ProcessId) -> None:
        """See `Host`."""
        self._holds[process_id] -= 1
        if not self._holds[process_id]:
            self._children[process_id].order(["end"])
            self._num_tokens += self._children[process_id].answer()[0][1]
            self._children.pop(process_id).close()

    def num_tokens(self) -> int:
        """See `Host`. Only processes that have ended are counted."""
        return self._num_tokens

    def close(self) -> None:
        """Ends the processes that are left."""
        for child in (*self._spare, *self._children.values()):
            child.close()


def _serve(connection: Connection) -> None:
    (settings, data, device, threads), _ = _receive(connection)
    use_threads(threads)
    trainer = ShippedTrainer(setup_of(RunSettings(**settings), Path(data)), device)
    host = LocalHost(trainer, layout_in(trainer.setup.run, trainer().parameters.tensors))
    process_id = ProcessId("", 0)
    while True:
        message, tensors = _receive(connection)
        match message:
            case ["follow", entry]:
                host.follow(process_id, TraceEntry.FromString(bytes.fromhex(entry)), tensors)
            case ["train", *numbers]:
                host.train(Train(process_id, *numbers))
            case ["copy", kind, *numbers]:
                host.copy(Copy(process_id, Kind(kind), *numbers))
            case ["take", kind, *numbers]:
                _send(connection, ["copy"], host.take(Copy(process_id, Kind(kind), *numbers)))
            case ["end"]:
                _send(connection, ["tokens", host.num_tokens()])


def _main() -> None:
    connection = Connection(int(sys.argv[1]))
    try:
        _serve(connection)
    except DilocoError as error:
        _send(connection, ["error", error.reason, error.message])
    except EOFError, ConnectionError:
        pass  # the replay is gone


if __name__ == "__main__":
    _main()
