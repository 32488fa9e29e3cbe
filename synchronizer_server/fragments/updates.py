"""Updates for watchers: encoded once, kept for those that lag (design section 5, Watch)."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial

import torch

from decoupled_diloco.codecs import Payload, chunk_message, get_codec, iter_chunks, payload_digest
from decoupled_diloco.codecs.base import bytes_of
from decoupled_diloco.rpc.wire import version_to
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.v1 import types_pb2
from decoupled_diloco.values.versions import Version
from synchronizer_server.merge.fragment_state import apply_update

FULL_CODEC = "fp32"
"""Full fragments are lossless."""

MakeCopy = Callable[[], torch.Tensor]
"""Gives a published copy, fp32 [n], whatever is published meanwhile. Not for the event loop."""


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class Update:
    """One update of a fragment, as every watcher gets it.

    Attributes:
        fragment: the fragment.
        base: version on which it builds; None for a full fragment.
        result: version that results.
        codec: how the payload is encoded.
        payload_bytes: size of the payload.
        messages: header (without clock) and chunks, built once and sent to all.
    """

    fragment: int
    base: Version | None
    result: Version
    codec: str
    payload_bytes: int
    messages: tuple[pb.WatchResponse, ...]

    @property
    def digest(self) -> bytes:
        """Of the payload."""
        return self.messages[0].header.encoding.digest

    def payload(self) -> bytes:
        """A copy of the payload."""
        return b"".join(message.chunk.data for message in self.messages[1:])


def make_update(
    fragment: int, *, base: Version | None, result: Version, codec: str, payload: Payload,
    num_elements: int,
) -> Update:  # fmt: skip
    """Builds the messages of an update."""
    kind = pb.UPDATE_KIND_FULL if base is None else pb.UPDATE_KIND_DELTA
    header = pb.UpdateHeader(
        kind=kind,
        fragment=fragment,
        base=version_to(base) if base is not None else None,
        result=version_to(result),
        encoding=types_pb2.Encoding(
            codec=codec,
            num_elements=num_elements,
            payload_bytes=len(payload),
            digest=payload_digest(payload),
        ),
    )
    chunks, offset = [], 0
    for data in iter_chunks(payload):
        chunks.append(chunk_message(pb.WatchResponse, offset, data))
        offset += len(data)
    return Update(
        fragment=fragment,
        base=base,
        result=result,
        codec=codec,
        payload_bytes=len(payload),
        messages=(pb.WatchResponse(header=header), *chunks),
    )


@dataclass(slots=True)
class _Shelf:
    version: Version
    published: torch.Tensor
    chain: deque[Update]
    oldest: torch.Tensor  # the copy on which the chain builds
    full: Update | None = None


class UpdateHistory:
    """Published copies and retained updates of every fragment.

    Of the retained versions only the oldest is kept as a copy. The others are seldom asked for, and
    follow from it by the updates, bit for bit.

    Args:
        num_retained: updates kept per fragment.
    """

    def __init__(self, num_retained: int) -> None:
        self._num_retained = num_retained
        self._shelves: list[_Shelf] = []

    def start(self, versions: Sequence[Version], published: Sequence[torch.Tensor]) -> None:
        """Begins with these published copies (fp32, one vector per fragment)."""
        self._shelves = [
            _Shelf(v, copy, deque(maxlen=self._num_retained), copy)
            for v, copy in zip(versions, published, strict=True)
        ]

    @property
    def num_fragments(self) -> int:
        """Fragments that are published; 0 before the seed."""
        return len(self._shelves)

    def version(self, fragment: int) -> Version:
        """The published version."""
        return self._shelves[fragment].version

    def versions(self) -> tuple[Version, ...]:
        """The published version of every fragment."""
        return tuple(s.version for s in self._shelves)

    def published(self, fragment: int) -> torch.Tensor:
        """The published copy, fp32 [n]; never changed in place."""
        return self._shelves[fragment].published

    def copy_at(self, fragment: int, version: Version) -> MakeCopy:
        """The published copy at a retained version, for outer gradients on an older base."""
        shelf = self._shelves[fragment]
        if version.digest == shelf.version.digest:
            return partial(_rebuild, shelf.published, ())
        bases = [update.base and update.base.digest for update in shelf.chain]
        assert version.digest in bases, "retained by core and shell alike"
        return partial(_rebuild, shelf.oldest, list(shelf.chain)[: bases.index(version.digest)])

    def next_oldest(self, fragment: int) -> MakeCopy:
        """The oldest copy that is retained after one more update; `publish` takes it."""
        shelf = self._shelves[fragment]
        if len(shelf.chain) < self._num_retained:
            return partial(_rebuild, shelf.oldest, ())
        return self.copy_at(fragment, shelf.chain[0].result)

    def publish(
        self, update: Update, published: torch.Tensor, oldest: torch.Tensor | None = None
    ) -> None:
        """Puts out a new version; a full one replaces all before it: no chain leads to it.

        Args:
            update: what leads to it.
            published: its copy, fp32 [n].
            oldest: `next_oldest`, where that was made beforehand.
        """
        shelf = self._shelves[update.fragment]
        if update.base is None:
            shelf.chain.clear()
            shelf.oldest, shelf.full = published, update
        else:
            assert update.base == shelf.version, "updates follow one another"
            shelf.oldest = self.next_oldest(update.fragment)() if oldest is None else oldest
            shelf.chain.append(update)
            shelf.full = None
        shelf.version, shelf.published = update.result, published

    def plan(self, fragment: int, held: Version | None) -> list[Update]:
        """What brings a watcher that holds ``held`` to the published version.

        The chain of retained updates where there is one and it is smaller, else the full
        fragment. A version that is not on our lineage is replaced, even if its number is higher.
        """
        shelf = self._shelves[fragment]
        if held == shelf.version:
            # The whole version, not its digest alone: an update that changes nothing still moves
            # the base that the next outer gradient names.
            return []
        chain = _chain_from(shelf, held) if held is not None else []
        if chain and saves_bytes(chain):
            return chain
        return [self._full(fragment)]

    def chunks_of(self, name: types_pb2.UpdateName) -> Sequence[pb.WatchResponse]:
        """The payload of a retained update; nothing for any other."""
        chain = self._shelves[name.fragment].chain if name.fragment < self.num_fragments else ()
        return next((x.messages[1:] for x in chain if x.digest == name.digest), ())

    def _full(self, fragment: int) -> Update:
        shelf = self._shelves[fragment]
        if shelf.full is None:
            payload = bytes_of(shelf.published)  # fp32 as it lies; the messages copy it
            shelf.full = make_update(
                fragment,
                base=None,
                result=shelf.version,
                codec=FULL_CODEC,
                payload=payload,
                num_elements=shelf.published.numel(),
            )
        return shelf.full


def saves_bytes(chain: Sequence[Update]) -> bool:
    """Whether one or more updates are smaller than their full fragment, which is sent otherwise."""
    num_elements = chain[0].messages[0].header.encoding.num_elements
    return sum(x.payload_bytes for x in chain) < 4 * num_elements


def _rebuild(copy: torch.Tensor, updates: Sequence[Update]) -> torch.Tensor:
    for update in updates:
        copy = apply_update(copy, update.payload(), get_codec(update.codec))
    return copy


def _chain_from(shelf: _Shelf, held: Version) -> list[Update]:
    """Retained updates that build on what is held; empty where there are none."""
    chain = list(shelf.chain)
    starts = [i for i, update in enumerate(chain) if update.base == held]
    if not starts:
        starts = [
            i for i, u in enumerate(chain) if u.base is not None and u.base.digest == held.digest
        ]
    return chain[starts[-1] :] if starts else []
