"""Updates for watchers, encoded once and retained for watchers that lag behind."""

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
"""Returns a published copy, fp32 [n], unaffected by later rounds. Call it off the event loop."""


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class Update:
    """One update of a fragment, shared by all watchers.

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
        """The digest of the payload."""
        return self.messages[0].header.encoding.digest

    def payload(self) -> bytes:
        """Returns a copy of the payload."""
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
class _FragmentHistory:
    version: Version
    published: torch.Tensor
    chain: deque[Update]
    oldest: torch.Tensor  # the copy on which the chain builds
    full: Update | None = None


class UpdateHistory:
    """Published copies and retained updates of every fragment.

    Of the retained versions only the oldest is kept as a copy. The others are rarely needed,
    and are rebuilt from it bit for bit by applying the updates.

    Args:
        num_retained: updates kept per fragment.
    """

    def __init__(self, num_retained: int) -> None:
        self._num_retained = num_retained
        self._histories: list[_FragmentHistory] = []

    def start(self, versions: Sequence[Version], published: Sequence[torch.Tensor]) -> None:
        """Initializes from the published copies (fp32, one vector per fragment)."""
        self._histories = [
            _FragmentHistory(v, copy, deque(maxlen=self._num_retained), copy)
            for v, copy in zip(versions, published, strict=True)
        ]

    @property
    def num_fragments(self) -> int:
        """Fragments that are published; 0 before the seed."""
        return len(self._histories)

    def version(self, fragment: int) -> Version:
        """The published version."""
        return self._histories[fragment].version

    def versions(self) -> tuple[Version, ...]:
        """The published version of every fragment."""
        return tuple(s.version for s in self._histories)

    def published(self, fragment: int) -> torch.Tensor:
        """The published copy, fp32 [n]; never changed in place."""
        return self._histories[fragment].published

    def copy_at(self, fragment: int, version: Version) -> MakeCopy:
        """Returns a builder of the copy at a retained version, for pushes on an older base."""
        history = self._histories[fragment]
        if version.digest == history.version.digest:
            return partial(_rebuild, history.published, ())
        bases = [update.base and update.base.digest for update in history.chain]
        assert version.digest in bases, "retained by core and shell alike"
        return partial(_rebuild, history.oldest, list(history.chain)[: bases.index(version.digest)])

    def next_oldest(self, fragment: int) -> MakeCopy:
        """Returns a builder of the oldest copy that is retained after the next update."""
        history = self._histories[fragment]
        if len(history.chain) < self._num_retained:
            return partial(_rebuild, history.oldest, ())
        return self.copy_at(fragment, history.chain[0].result)

    def publish(
        self, update: Update, published: torch.Tensor, oldest: torch.Tensor | None = None
    ) -> None:
        """Publishes a new version. A full update clears the chain of earlier updates.

        Args:
            update: the update that produces the version.
            published: its copy, fp32 [n].
            oldest: the result of `next_oldest`, if it was computed in advance.
        """
        history = self._histories[update.fragment]
        if update.base is None:
            history.chain.clear()
            history.oldest, history.full = published, update
        else:
            assert update.base == history.version, "updates follow one another"
            history.oldest = self.next_oldest(update.fragment)() if oldest is None else oldest
            history.chain.append(update)
            history.full = None
        history.version, history.published = update.result, published

    def plan(self, fragment: int, held: Version | None) -> list[Update]:
        """Returns the updates that bring a watcher from ``held`` to the published version.

        This is the chain of retained updates if it exists and is smaller than the full fragment,
        and the full fragment otherwise. A version outside this lineage is replaced, even if its
        number is higher.
        """
        history = self._histories[fragment]
        if held == history.version:
            # The whole version, not its digest alone: an update that changes nothing still moves
            # the base that the next outer gradient names.
            return []
        chain = _chain_from(history, held) if held is not None else []
        if chain and saves_bytes(chain):
            return chain
        return [self._full(fragment)]

    def chunks_of(self, name: types_pb2.UpdateName) -> Sequence[pb.WatchResponse]:
        """Returns the chunks of a retained update, or nothing if it is not retained."""
        chain = self._histories[name.fragment].chain if name.fragment < self.num_fragments else ()
        return next((x.messages[1:] for x in chain if x.digest == name.digest), ())

    def _full(self, fragment: int) -> Update:
        history = self._histories[fragment]
        if history.full is None:
            payload = bytes_of(history.published)  # a view; the messages copy it
            history.full = make_update(
                fragment,
                base=None,
                result=history.version,
                codec=FULL_CODEC,
                payload=payload,
                num_elements=history.published.numel(),
            )
        return history.full


def saves_bytes(chain: Sequence[Update]) -> bool:
    """Whether one or more updates are smaller than their full fragment, which is sent otherwise."""
    num_elements = chain[0].messages[0].header.encoding.num_elements
    return sum(x.payload_bytes for x in chain) < 4 * num_elements


def _rebuild(copy: torch.Tensor, updates: Sequence[Update]) -> torch.Tensor:
    for update in updates:
        copy = apply_update(copy, update.payload(), get_codec(update.codec))
    return copy


def _chain_from(history: _FragmentHistory, held: Version) -> list[Update]:
    """Returns the retained updates that build on ``held``; empty if there are none."""
    chain = list(history.chain)
    starts = [i for i, update in enumerate(chain) if update.base == held]
    if not starts:
        starts = [
            i for i, u in enumerate(chain) if u.base is not None and u.base.digest == held.digest
        ]
    return chain[starts[-1] :] if starts else []
