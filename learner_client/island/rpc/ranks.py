"""Coordinates the training threads of an island's ranks.

All ranks enter `Ranks.on_root` together. Rank 0 does the work there, because only it talks to the
synchronizer and knows what a step needs. It sends an order whenever it needs the other ranks, and
they execute its orders until it sends the result or the error.

All ranks must call a method that is marked as a *collective*, in the same order. Values travel as
*frames*: a length, and then JSON. Orders use ``_star``, the TCP connections between rank 0 and each
other rank.
"""

import contextlib
import copy
import itertools
import threading
from collections.abc import Callable, Hashable, Iterator, Mapping
from datetime import timedelta
from typing import Any, Final, cast

import torch.distributed as dist
import xxhash

from decoupled_diloco import open_files
from decoupled_diloco.errors import DilocoError, Reason, conflict
from decoupled_diloco.threads import run_beside
from learner_client.core.rank_table import RankTable, split_row
from learner_client.island.rpc.commands import Commands, HandleTable, Request
from learner_client.island.rpc.frames import (
    decode_error,
    encode_error,
    frame_of,
    reaching_ranks,
    size_of,
    tensor_of,
    value_of,
)
from learner_client.island.rpc.star import ROOT_RANK, Star

GROUP_NAME: Final = "diloco"
"""Describes the island's own process groups."""

_RETURN: Final = "return"
_RAISE: Final = "raise"
"""These two end the orders of one `Ranks.on_root`. No handler can have their names."""

_HEAD_BYTES: Final = 512
"""Sharing frames up to this size needs one collective. Longer frames need two."""


class Ranks:
    """The job's ranks, with connections and gloo groups that training does not use.

    Creating it is a collective. Every method raises ``DilocoError`` (``UNAVAILABLE``) if a rank has
    died or does not respond for ``timeout_s`` seconds.

    Attributes:
        timeout_s: seconds to wait for another rank.
        group: carries the commands' tensors.
        held: the handles that commands have named.
        orders: the methods that `run` and `order` may name.
        are_listening: whether rank 0 may call `order` now.
    """

    def __init__(self, timeout_s: float) -> None:
        if not dist.is_initialized():
            raise conflict(
                "an Island needs a process group: start with torchrun and call "
                "torch.distributed.init_process_group() first; or use Learner in one process"
            )
        self.rank = dist.get_rank()
        self.world_size = dist.get_world_size()
        self.timeout_s = timeout_s
        open_files.raise_limit()  # Each other rank needs up to five sockets.
        self.group = self.new_group()
        self._star = self.new_star()
        self.held = HandleTable()
        self.orders = Commands(self.held)
        self.orders.add(_keep_waiting)
        # While the learner joins a run, its background thread sends orders too.
        self._lock = threading.Lock()
        self.are_listening = False

    @property
    def is_root(self) -> bool:
        """Whether this is rank 0, which connects to the synchronizer."""
        return self.rank == ROOT_RANK

    def new_group(self) -> dist.ProcessGroup:
        """Returns another gloo group of all ranks. A collective."""
        timeout = timedelta(seconds=self.timeout_s)
        group = dist.new_group(backend="gloo", timeout=timeout, group_desc=GROUP_NAME)
        return cast(dist.ProcessGroup, group)

    def new_star(self) -> Star:
        """Returns further connections between rank 0 and the others. A collective."""
        with reaching_ranks():
            return Star(self.rank, self.share, self.timeout_s)

    def for_another_thread(self) -> Ranks:
        """Returns a copy whose `share` and `on_each` may run on another thread. A collective."""
        other = copy.copy(self)
        other.group = self.new_group()
        return other

    def share[T](self, value: T) -> list[T]:
        """Returns every rank's JSON value, by rank. A collective.

        For a value that grows with the model, use `share_distinct` or `share_table`.
        """
        # An all-gather needs equal sizes. The first round shows whether any frame is longer.
        frame = frame_of(value).ljust(_HEAD_BYTES)
        frames = self._all_gather(frame[:_HEAD_BYTES])
        longest = max(map(size_of, frames))
        if longest > _HEAD_BYTES:
            frames = self._all_gather(frame.ljust(longest))
        return [value_of(x) for x in frames]

    def share_distinct[T](self, value: T) -> tuple[list[T], list[int]]:
        """Like `share`, but a value that several ranks have travels and is decoded only once.

        Returns:
            The distinct values in the order of their first ranks, and each rank's index there.
        """
        frame = frame_of(value)
        rows = self.share((xxhash.xxh3_128_hexdigest(frame), len(frame)))
        size_by_digest = dict(rows)
        index_by_digest = {digest: index for index, digest in enumerate(size_by_digest)}
        index_by_rank = [index_by_digest[digest] for digest, _ in rows]
        starts = list(itertools.accumulate(size_by_digest.values(), initial=0))
        frames = bytearray(starts[-1])
        # The first rank that has a value contributes it, and the others leave zeros there.
        if index_by_rank.index(own_index := index_by_rank[self.rank]) == self.rank:
            frames[starts[own_index] : starts[own_index + 1]] = frame
        self._all_reduce(frames)
        distinct = [value_of(frames[start:stop]) for start, stop in itertools.pairwise(starts)]
        return distinct, index_by_rank

    def share_table[V: Hashable](self, own: Mapping[str, V]) -> RankTable[V]:
        """Returns a table of every rank's values by tensor name, given this rank's. A collective.

        Names and values are shared separately, because ranks mostly differ only in their values.
        """
        name_pattern, values = split_row(own)
        distinct_values, index_by_rank = self.share_distinct(values)
        return RankTable(
            *self.share_distinct(name_pattern), [distinct_values[x] for x in index_by_rank]
        )

    def broadcast[T](self, value: T | None) -> T:
        """Returns rank 0's JSON value on all ranks. A collective, which suits large values."""
        distinct, _ = self.share_distinct(value if self.is_root else None)
        return cast(T, distinct[ROOT_RANK])

    def meet(self, call: str) -> None:
        """Waits for all ranks. All raise ``UsageError`` if they are in different calls."""
        self.reduce(call, value=None, combine=len)  # Only the comparison of ``call`` matters.

    def reduce[T, R](self, call: str, value: T, combine: Callable[[list[T]], R]) -> R:
        """Gathers every rank's JSON value on rank 0, and returns ``combine`` of them on all.

        ``combine`` runs inside `on_root`, so it may send orders. All ranks raise ``UsageError``
        unless they name the same ``call``.
        """

        def gather() -> R:
            with reaching_ranks():
                rows = [self._star.receive(rank) for rank in range(1, self.world_size)]
            calls, values = zip((call, value), *rows, strict=True)
            if len(set(calls)) > 1:
                raise conflict(
                    f"the ranks of this island are in different calls ({', '.join(calls)}); every "
                    "rank must make the same calls in the same order"
                )
            return combine(list(values))

        if not self.is_root:
            with reaching_ranks():
                self._star.send((call, value))
        return self.on_root(gather)

    def on_each[T](self, work: Callable[[], T]) -> T:
        """Runs ``work`` on every rank. If it fails on one, all raise. A collective."""
        try:
            result = work()
        except Exception as error:
            self.share(encode_error(error, self.rank))
            raise
        errors: list[list[Any]] = self.share([])  # An empty list reports success.
        if any(errors):
            raise decode_error(next(filter(None, errors)))
        return result

    def on_root[T](self, work: Callable[[], T], *, may_wait: bool = False) -> T:
        """Runs ``work`` on rank 0 and returns its result, or raises its error, on all ranks.

        This is a collective. The other ranks execute rank 0's commands in the meantime.

        Args:
            work: returns a JSON value, and may send commands.
            may_wait: whether ``work`` may wait for the synchronizer. Rank 0 then sends keep-alives
                so that the other ranks do not time out.
        """
        if not self.is_root:
            return cast(T, self._follow_orders())
        self.are_listening = True
        try:
            with self._sending_keep_alives() if may_wait else contextlib.nullcontext():
                result = work()
        except Exception as error:
            with (
                contextlib.suppress(DilocoError),
                self._sending(Request(_RAISE, {"error": encode_error(error, self.rank)})),
            ):
                self.are_listening = False
            raise
        # Clear the flag under the lock, so that no other thread's order can follow the result.
        with self._sending(Request(_RETURN, {"result": result})):
            self.are_listening = False
        return result

    def run[**P, T](self, handler: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Calls one of `orders` on all ranks, and returns rank 0's result. See `order`."""
        with self.order(handler, *args, **kwargs):
            return handler(*args, **kwargs)

    def order[**P](
        self, handler: Callable[P, object], /, *args: P.args, **kwargs: P.kwargs
    ) -> contextlib.AbstractContextManager[None]:
        """Makes the other ranks call one of `orders` while rank 0 runs the ``with`` block.

        Use it inside `on_root`. The block may raise a ``DilocoError`` only if all ranks raise it,
        as they do in `on_each`.
        """
        request, _ = self.orders.encode(handler, args, kwargs)
        return self._sending(request)

    @contextlib.contextmanager
    def _sending(self, request: Request) -> Iterator[None]:
        """Sends an order, and keeps other threads from sending one until the block has ended."""
        with self._lock:
            if not self.are_listening:
                raise DilocoError(Reason.UNAVAILABLE, "the ranks are out of step; restart them")
            try:
                with reaching_ranks():
                    self._star.send(request)
                yield
            except BaseException as error:
                if not isinstance(error, DilocoError) or error.reason is Reason.UNAVAILABLE:
                    self.are_listening = False  # The other ranks are stuck inside the command.
                raise

    def _follow_orders(self) -> object:
        """Executes rank 0's orders until it sends its result or its error."""
        while True:
            with reaching_ranks():
                request = Request(*self._star.receive(ROOT_RANK))
            if request.name == _RETURN:
                return request.arguments["result"]
            if request.name == _RAISE:
                raise decode_error(request.arguments["error"])
            try:
                self.orders.execute(request)
            except DilocoError as error:
                # Rank 0 raises every other error too, and decides how to handle it.
                if error.reason is Reason.UNAVAILABLE:
                    raise

    def _sending_keep_alives(self) -> contextlib.AbstractContextManager[None]:
        def send_keep_alives(done: threading.Event) -> None:
            with contextlib.suppress(DilocoError):  # The next command raises it again.
                while not done.wait(self.timeout_s / 8):
                    self.run(_keep_waiting)

        return run_beside(send_keep_alives, "island-wait")

    def _all_reduce(self, data: bytearray) -> None:
        """Fills in the other ranks' parts. Each byte is zero on all ranks but one."""
        with reaching_ranks():
            dist.all_reduce(tensor_of(data), group=self.group)

    def _all_gather(self, frame: bytearray) -> list[bytearray]:
        frames = [bytearray(len(frame)) for _ in range(self.world_size)]
        with reaching_ranks():
            dist.all_gather([tensor_of(x) for x in frames], tensor_of(frame), self.group)
        return frames


def _keep_waiting() -> None:
    """Does nothing. The arrival of this order restarts a rank's timeout."""
