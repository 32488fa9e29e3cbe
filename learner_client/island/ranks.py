"""How the ranks of an island talk: the speaker gives orders, and all carry them out.

Only the speaker (rank 0) hears the synchronizer, so only it knows which collectives a call needs.
It announces each one, and at last the call's result or error. Messages are JSON in tensors, since
torch's object collectives load pickles.
"""

from __future__ import annotations

import contextlib
import json
import threading
from collections.abc import Callable, Iterator, Sequence
from datetime import timedelta
from typing import Any, Final, TypeVar, cast

import torch
import torch.distributed as dist

from decoupled_diloco.errors import DilocoError, Reason, UsageError, reason_of

T = TypeVar("T")

ROOT_RANK: Final = 0
_FRAME_BYTES: Final = 256
"""A message up to this size, with its length, takes one collective; a longer one takes two."""
_LENGTH_BYTES: Final = 8


class Ranks:
    """All ranks of the job, on gloo groups of their own: the training's are never touched.

    Creating it is a collective. Every method raises ``DilocoError`` (``UNAVAILABLE``) where a rank
    is gone, or silent for ``timeout_s`` seconds.

    Attributes:
        rank: of this process.
        world_size: number of ranks.
        bulk: the group for tensors, which may still travel while the next order is given.
        orders: what the other ranks do on each order, by its name.
    """

    def __init__(self, timeout_s: float) -> None:
        if not dist.is_initialized():
            raise UsageError(
                Reason.CONFIG_CONFLICT,
                "an Island needs a process group: start with torchrun and call "
                "torch.distributed.init_process_group() first; or use Learner in one process",
            )
        self.rank, self.world_size = dist.get_rank(), dist.get_world_size()
        self._timeout_s = timeout_s
        timeout = timedelta(seconds=timeout_s)
        self._control = cast(dist.ProcessGroup, dist.new_group(backend="gloo", timeout=timeout))
        self.bulk = cast(dist.ProcessGroup, dist.new_group(backend="gloo", timeout=timeout))
        self.orders: dict[str, Callable[..., object]] = {"wait": lambda: None}
        # While it joins, the learner's background thread gives orders, too: seed and recovery.
        self._lock = threading.Lock()
        self._are_listening = False

    @property
    def is_root(self) -> bool:
        """Whether this rank speaks to the synchronizer."""
        return self.rank == ROOT_RANK

    def share(self, value: T) -> list[T]:
        """Every rank's JSON value, by rank. A collective."""
        frame = _frame(value)
        frames = self._all_gather(frame[:_FRAME_BYTES])
        longest = max(map(_size_of, frames))
        if longest > _FRAME_BYTES:
            frames = self._all_gather(frame.ljust(longest))
        return [json.loads(x[_LENGTH_BYTES:]) for x in frames]

    def meet(self, call: str, value: T) -> list[T]:
        """`share`, and a ``UsageError`` on all ranks where they are not in the same call."""
        calls, values = zip(*self.share((call, value)), strict=True)
        if len(set(calls)) > 1:
            raise UsageError(
                Reason.CONFIG_CONFLICT,
                f"the ranks of this island are in different calls ({', '.join(calls)}); every "
                "rank makes the same calls in the same order",
            )
        return list(values)

    def on_each(self, work: Callable[[], T]) -> T:
        """Does local work on every rank; where it fails on one, all raise. A collective."""
        try:
            result = work()
        except Exception as error:
            self.share(_told(error, self.rank))
            raise
        told: list[list[Any]] = self.share([])
        if any(told):
            raise _heard(next(filter(None, told)))
        return result

    def on_root(self, work: Callable[[], T], *, may_wait: bool = False) -> T:
        """The speaker works, the others obey; all get its result or error. A collective.

        Args:
            work: returns a JSON value, and may give orders.
            may_wait: it may wait for the synchronizer, which is no silence of a rank.
        """
        if not self.is_root:
            return cast(T, self._obey())
        self._are_listening = True
        try:
            with self._reassuring() if may_wait else contextlib.nullcontext():
                result = work()
        except Exception as error:
            with contextlib.suppress(DilocoError), self.order("raise", _told(error, self.rank)):
                self._are_listening = False
            raise
        with self.order("return", result):
            self._are_listening = False
        return result

    @contextlib.contextmanager
    def order(self, name: str, *arguments: object) -> Iterator[None]:
        """Within `on_root`: the others call ``orders[name]``; the block is the speaker's part.

        A ``DilocoError`` in the block must be one that all ranks raise, as by `on_each`.
        """
        with self._lock:
            if not self._are_listening:
                raise DilocoError(Reason.UNAVAILABLE, "the ranks are out of step; restart them")
            try:
                self._broadcast([name, *arguments])
                yield
            except BaseException as error:
                if not isinstance(error, DilocoError) or error.reason is Reason.UNAVAILABLE:
                    self._are_listening = False  # they are somewhere within the order
                raise

    def _obey(self) -> object:
        while True:
            name, *arguments = self._broadcast([])
            if name == "return":
                return arguments[0]
            if name == "raise":
                raise _heard(arguments[0])
            try:
                self.orders[name](*arguments)
            except DilocoError as error:
                # The speaker has any other one, too, and decides what follows from it.
                if error.reason is Reason.UNAVAILABLE:
                    raise

    @contextlib.contextmanager
    def _reassuring(self) -> Iterator[None]:
        done = threading.Event()

        def reassure() -> None:
            with contextlib.suppress(DilocoError):  # the next order raises again
                while not done.wait(self._timeout_s / 8):
                    with self.order("wait"):
                        pass

        thread = threading.Thread(target=reassure, name="island-wait", daemon=True)
        thread.start()
        try:
            yield
        finally:
            done.set()
            thread.join()

    def _broadcast(self, message: list[Any]) -> list[Any]:
        frame = _frame(message)
        with reaching_ranks():
            dist.broadcast(_tensor(frame)[:_FRAME_BYTES], ROOT_RANK, self._control)
            if _size_of(frame) > _FRAME_BYTES:
                frame = frame.ljust(_size_of(frame))
                dist.broadcast(_tensor(frame)[_FRAME_BYTES:], ROOT_RANK, self._control)
        return list(json.loads(frame[_LENGTH_BYTES:]))

    def _all_gather(self, frame: bytearray) -> list[bytearray]:
        frames = [bytearray(len(frame)) for _ in range(self.world_size)]
        with reaching_ranks():
            dist.all_gather([_tensor(x) for x in frames], _tensor(frame), self._control)
        return frames


@contextlib.contextmanager
def reaching_ranks() -> Iterator[None]:
    """Turns a failed collective into ``UNAVAILABLE``."""
    try:
        yield
    except RuntimeError as error:
        raise DilocoError(
            Reason.UNAVAILABLE,
            "a rank of this island is gone or silent; let this process end, and torchrun "
            f"--max-restarts starts the island again: {error}",
        ) from error


def _frame(value: object) -> bytearray:
    """Length, JSON, and spaces up to the least size."""
    body = json.dumps(value).encode()
    return bytearray(len(body).to_bytes(_LENGTH_BYTES) + body).ljust(_FRAME_BYTES)


def _size_of(frame: bytearray) -> int:
    return _LENGTH_BYTES + int.from_bytes(frame[:_LENGTH_BYTES])


def _tensor(frame: bytearray) -> torch.Tensor:
    return torch.frombuffer(frame, dtype=torch.uint8)


def _told(error: Exception, rank: int) -> list[Any]:
    if isinstance(error, DilocoError):
        return [isinstance(error, UsageError), error.reason, error.message, error.details]
    return [False, Reason.INTERNAL, f"rank {rank} raised {error!r}; see its log", {}]


def _heard(told: Sequence[Any]) -> DilocoError:
    is_usage, reason, message, details = told
    error = (UsageError if is_usage else DilocoError)(reason_of(reason), message)
    error.details = details
    return error
