"""The leader's interface to the tensors of its run, wherever they are held."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Collection, Coroutine, Sequence
from typing import Final, Protocol

from decoupled_diloco.layout import Layout
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.values.versions import Version
from synchronizer_server.capacity.flattening import Hub
from synchronizer_server.compat.watch import RangeFetch
from synchronizer_server.core import events as ev
from synchronizer_server.core.records import RoundRecord
from synchronizer_server.fragments.kept import FragmentVersion
from synchronizer_server.fragments.merger import Merged
from synchronizer_server.fragments.pending_pushes import PendingPush
from synchronizer_server.fragments.updates import Update
from synchronizer_server.leader.shard_pushes import ShardPushes
from synchronizer_server.rpc.stripes import WatchStripes
from synchronizer_server.store.base import RunDescription
from synchronizer_server.store.cut import Cut

NO_SHARDS: Final = "a range was sent to a synchronizer without shards"

Handle = Callable[[ev.Event], object]
"""Feeds an event to the core."""

Spawn = Callable[[Coroutine[object, object, object]], object]
"""Starts a task that ends with the term."""


class Fragments(Protocol):
    """Holds the fragments for one term: `LocalFragments` or `ShardedFragments`.

    A push goes through `stage` and `add`. Its round then goes through `merge`, gets its record from
    the `Committer`, and is published after `commit`.

    Attributes:
        must_step_down: set when a standby should lead, because the fragments are out of reach.
        num_sums_lost: rounds whose pushes had to be collected again.
    """

    must_step_down: asyncio.Event
    num_sums_lost: int

    @property
    def addresses(self) -> Sequence[str]:
        """Where learners send and fetch ranges; empty if the leader takes whole fragments."""

    @property
    def hub(self) -> Hub:
        """The cores and memory that are available for flattening."""

    @property
    def max_parts(self) -> int:
        """The most parts in which an island may send or fetch one range; 0 for none."""

    @property
    def is_serving(self) -> bool:
        """Whether the fragments can be read and merged now."""

    @property
    def shard_pushes(self) -> ShardPushes | None:
        """Routes the ranges of pushes to the shards; None if the leader receives them itself."""

    # -- the term ---------------------------------------------------------------------------------

    def start(self) -> None:
        """Starts the background work of the term."""

    def check_serving(self) -> None:
        """Raises DilocoError UNAVAILABLE, with the cause, unless `is_serving`."""

    def begin(self, description: RunDescription, layout: Layout) -> None:
        """Sets the run, once its layout is known."""

    def close(self) -> None:
        """Ends the term."""

    # -- pushes -----------------------------------------------------------------------------------

    async def stage_seed(self, key: ev.PushKey, payload: memoryview) -> None:
        """Keeps a fragment's initial weights, unless another learner has taken over the seeding.

        Raises:
            DilocoError: the payload is invalid; UNAVAILABLE.
        """

    def on_pull(self, global_step: int) -> None:
        """Notes that a round asks for a push."""

    async def push_range(
        self, key: ev.PushKey, header: pb.PushHeader, requests: AsyncIterator[pb.PushRequest]
    ) -> pb.PushResponse:
        """Receives a range or a part that was sent to the leader. Raises DilocoError."""

    async def stage(self, transfer: PendingPush, payload: memoryview) -> None:
        """Validates a whole payload. The core gets the result as an event, possibly later.

        Raises:
            DilocoError: the payload is invalid.
        """

    def forget(self, transfer: PendingPush) -> None:
        """Frees a push that is left out."""

    def add(
        self,
        transfer: PendingPush,
        answer: pb.PushResponse,
        *,
        weight: float,
        base: Version | None,
        age: int,
    ) -> None:
        """Adds a staged push to the sum of its round, and settles it with ``answer``.

        The order of the calls is the order of the sum. ``base`` is the push's base if that is not
        the published version. For ``age``, see `Merger.age_of`. A relay's sum is added in the same
        way, with its ``summands``.
        """

    def is_kept(self, global_step: int) -> asyncio.Future[bool]:
        """Completes once a round's current sum is safe, or with False if it is lost."""

    # -- rounds -----------------------------------------------------------------------------------

    async def merge(
        self,
        global_step: int,
        fragment: int,
        chosen: str,
        *,
        compress: bool,
        damping: float,
        frozen: Sequence[int],
        skips_flattening: bool,
    ) -> Merged | None:
        """Computes a round's outer step; see `Merger.merge`. Returns None if its sum is lost."""

    async def prepare_roll_back(self, fragment: int, target: Version) -> None:
        """Raises DilocoError unless a retained version can be rebuilt."""

    def cancel_roll_back(self, fragment: int) -> None:
        """Frees what `prepare_roll_back` has read."""

    async def roll_back(self, global_step: int, fragment: int, target: Version) -> Merged:
        """Computes a round whose result is the content of a retained version."""

    async def commit(self, record: RoundRecord, *, lacks_standby: bool) -> None:
        """Makes a stored record ready to be published, and as durable as the settings ask.

        Args:
            record: the newest record.
            lacks_standby: whether the run has standbys, but none has acknowledged the record.
        """

    # -- readers ----------------------------------------------------------------------------------

    async def updates_for(self, fragment: int, held: Version | None) -> Sequence[Update]:
        """Returns the updates from ``held`` to the published version, or none for now."""

    def fetch_range(
        self, fetch: RangeFetch, stripes: WatchStripes
    ) -> AsyncGenerator[pb.WatchResponse, None]:
        """Answers the fetch of a range or a part that came to the leader. Raises DilocoError."""

    async def keep_only(self, versions: Collection[FragmentVersion]) -> None:
        """Keeps versions for the readers of cuts; see `KeptCopies`. Raises DilocoError."""

    def update_bytes(self, newest: Update) -> int:
        """Returns the size of a fragment's newest update."""

    def pin(self, cut: Cut, on_copied: Callable[[], None]) -> asyncio.Future[None]:
        """Starts to put a cut into its snapshot. The future may fail with a DilocoError.

        ``on_copied`` is called after each file that a shard has written.
        """

    def unpin(self) -> None:
        """Stops the work on a snapshot that has failed."""
