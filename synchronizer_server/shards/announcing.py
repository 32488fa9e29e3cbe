"""Announces the ranges of pushes to the shards or relays that are to receive them."""

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial

import numpy as np

from decoupled_diloco.codecs import get_codec
from decoupled_diloco.kernels import Floats
from decoupled_diloco.layout import Range
from decoupled_diloco.rpc.wire import incarnation_to
from decoupled_diloco.v1 import shard_pb2 as pb
from decoupled_diloco.v1 import types_pb2
from synchronizer_server.core.events import PushKey
from synchronizer_server.merge.samples import decode_sample
from synchronizer_server.shards.links import Commands, Result, checked


@dataclass(slots=True, eq=False)
class RangedPush:
    """A push whose ranges are expected elsewhere. Once it is not needed, `forget` or `release` it.

    Attributes:
        ranges: the ranges of its fragment.
        links: by shard, the process that receives its range.
        on_progress: called with the bytes that have arrived of all ranges together.
        numbers: by shard, the number of the command that announced its range.
        results: by shard, the result of that command.
        staged_bytes: by shard, the bytes that have arrived.
        squares: the squares of the whole push, once it is validated.
        sample: its sampled elements likewise.
    """

    key: PushKey
    ranges: Sequence[Range]
    links: Sequence[Commands]
    on_progress: Callable[[int], None] = lambda _: None
    numbers: dict[int, int] = field(default_factory=dict)
    results: dict[int, Result] = field(default_factory=dict)
    staged_bytes: dict[int, int] = field(default_factory=dict)
    squares: bytes = b""
    sample: Floats | None = None
    _codec: str = ""

    def name(self, shard: int) -> pb.ExpectRange:
        """Returns the name of one range."""
        return pb.ExpectRange(
            learner_id=self.key.learner_id,
            incarnation=incarnation_to(self.key.incarnation),
            global_step=self.key.global_step,
            fragment=self.key.fragment,
            shard=shard,
        )

    def ask(self, shard: int, request: pb.ControlRequest) -> None:
        """Sends the command that introduces one range."""
        self.results[shard] = self.links[shard].ask(request)
        self.numbers[shard] = request.number

    def expect(self, encodings: Sequence[types_pb2.Encoding]) -> None:
        """Announces the payload of each range."""
        self._codec = encodings[0].codec
        for (shard, *_), encoding in zip(self.ranges, encodings, strict=True):
            order = self.name(shard)
            order.encoding.CopyFrom(encoding)
            self.ask(shard, pb.ControlRequest(expect=order))
            self.links[shard].on_staged[self.numbers[shard]] = partial(self._progressed, shard)
            whole = {shard: encoding.payload_bytes}
            self.results[shard].add_done_callback(
                partial(lambda x, _: self.staged_bytes.update(x), whole)
            )

    def _progressed(self, shard: int, num_bytes: int) -> None:
        self.staged_bytes[shard] = num_bytes
        self.on_progress(sum(self.staged_bytes.values()))

    async def responses(self) -> list[pb.ControlResponse]:
        """Waits for the result of each range. Raises the first failure as a DilocoError."""
        waiting = set(self.results.values())
        while waiting:
            done, waiting = await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
            for result in self.results.values():
                if result in done:
                    checked(result.result())
        return [x.result() for x in self.results.values()]

    async def validate(self) -> None:
        """Waits until all ranges are there and valid, and sets ``squares`` and ``sample``."""
        responses = await self.responses()
        self.squares = b"".join(x.squares.values for x in responses)
        layout = get_codec(self._codec).format
        size = self.ranges[-1].stop
        samples = [
            decode_sample(x.sample, layout, part.start, part.num_elements, size)
            for x, part in zip(responses, self.ranges, strict=True)
        ]
        known = [x for x in samples if x is not None]
        self.sample = np.concatenate(known) if len(known) == len(samples) else None

    def forget(self) -> None:
        """Frees the ranges, unless they have been released."""
        for shard, number in self.release().items():
            self.links[shard].send(pb.ControlRequest(forget=number))

    def release(self) -> dict[int, int]:
        """Returns ``numbers`` once, for a command that consumes the ranges."""
        numbers = self.numbers
        self.numbers = {}
        for shard, number in numbers.items():
            self.links[shard].on_staged.pop(number, None)
        return numbers
