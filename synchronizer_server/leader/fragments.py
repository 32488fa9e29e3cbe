"""The leader's interface to the tensors of its run, wherever they are held."""

# ruff: noqa: B027 - the defaults do nothing on purpose

import asyncio
from abc import ABC, abstractmethod
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Collection, Sequence

from decoupled_diloco.layout import Layout
from decoupled_diloco.outer import FragmentState
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.v1.shard_pb2 import AddRange, PrepareRange
from decoupled_diloco.v1.types_pb2 import Encoding
from decoupled_diloco.values.versions import Version
from synchronizer_server.capacity.flattening import Hub
from synchronizer_server.core import events as ev
from synchronizer_server.core.records import RoundRecord
from synchronizer_server.fragments.merger import Merged
from synchronizer_server.fragments.pending_pushes import PendingPush
from synchronizer_server.fragments.updates import FragmentVersion, Update
from synchronizer_server.rpc.stripes import WatchStripes
from synchronizer_server.runner import completed
from synchronizer_server.store.base import RunDescription
from synchronizer_server.store.cut import Cut


class Fragments(ABC):
    """Holds the ranges of the fragments for one term: `LocalFragments` or `ShardedFragments`.

    A push is staged, and then goes through `add`, `store_seed` or `forget`. Its round goes through
    `merge`, gets its record from `RoundWork.persist`, and is published after `commit`. The
    defaults suit ranges in the leader's own process, which are never out of reach.

    Attributes:
        must_step_down: set when a standby should lead, because the fragments are out of reach.
        num_sums_lost: rounds whose pushes had to be collected again.
        seed: the initial weights of each fragment that has arrived, until all are published.
    """

    def __init__(self) -> None:
        self.must_step_down = asyncio.Event()
        self.num_sums_lost = 0
        self.seed: dict[int, FragmentState] = {}

    @property
    def addresses(self) -> Sequence[str]:
        """Where learners send and fetch ranges; empty if the leader takes whole fragments."""
        return ()

    @property
    def is_serving(self) -> bool:
        """Whether the fragments can be read and merged now."""
        return True

    @property
    @abstractmethod
    def hub(self) -> Hub:
        """The cores and memory that are available for flattening."""

    @property
    @abstractmethod
    def max_parts(self) -> int:
        """The most parts in which an island may send or fetch one range; 0 for none."""

    # -- the term ---------------------------------------------------------------------------------

    def start(self) -> None:
        """Starts the background work of the term."""

    def check_serving(self) -> None:
        """Raises DilocoError UNAVAILABLE, with the cause, unless `is_serving`."""

    def begin(self, description: RunDescription, layout: Layout) -> None:
        """Sets the run, once its layout is known."""

    @abstractmethod
    def close(self) -> None:
        """Ends the term."""

    # -- pushes -----------------------------------------------------------------------------------

    def on_pull(self, global_step: int) -> None:
        """Notes that a round asks for a push."""

    @abstractmethod
    async def push_range(
        self, key: ev.PushKey, header: pb.PushHeader, requests: AsyncIterator[pb.PushRequest]
    ) -> pb.PushResponse:
        """Receives a range or a part that was sent to the leader. Raises DilocoError."""

    @abstractmethod
    async def stage(
        self,
        transfer: PendingPush,
        encodings: Sequence[Encoding],
        on_progress: Callable[[int], None],
    ) -> None:
        """Waits for the ranges of an outer gradient or a seed, which come on their own streams.

        It validates them, and sets the norms and the sample of an outer gradient.
        ``on_progress`` gets the bytes that have arrived.

        Raises:
            DilocoError: a range is invalid; UNAVAILABLE if a shard is lost.
        """

    @abstractmethod
    async def stage_whole(self, transfer: PendingPush, payload: memoryview) -> None:
        """Like `stage`, for a payload that the leader has received itself."""

    @abstractmethod
    async def store_seed(self, transfer: PendingPush) -> None:
        """Keeps a staged seed as its fragment's initial weights. Raises DilocoError UNAVAILABLE."""

    @abstractmethod
    def forget(self, transfer: PendingPush) -> None:
        """Frees a push that is left out."""

    @abstractmethod
    def add(self, transfer: PendingPush, answer: pb.PushResponse, order: AddRange) -> None:
        """Adds a staged push to the sum of its round, and settles it with ``answer``.

        The order of the calls is the order of the sum. ``order`` has the push's weight, and its
        base and age if that base is not the published version. A relay's sum is added in the same
        way, and its order describes the pushes that it stands for.
        """

    def is_kept(self, global_step: int) -> asyncio.Future[bool]:
        """Completes once a round's current sum is safe, or with False if it is lost."""
        return completed(True)

    # -- rounds -----------------------------------------------------------------------------------

    @abstractmethod
    async def merge(self, order: PrepareRange) -> Merged | None:
        """Computes a round's outer step; see `Merger.merge`. Returns None if its sum is lost."""

    @abstractmethod
    async def prepare_roll_back(self, fragment: int, target: Version) -> None:
        """Raises DilocoError unless a retained version can be rebuilt."""

    def cancel_roll_back(self, fragment: int) -> None:
        """Frees what `prepare_roll_back` has read."""

    @abstractmethod
    async def roll_back(self, global_step: int, fragment: int, target: Version) -> Merged:
        """Computes a round whose result is the content of a retained version."""

    @abstractmethod
    async def commit(self, record: RoundRecord, *, lacks_standby: bool) -> None:
        """Makes a stored record ready to be published, and as durable as the settings ask.

        Args:
            record: the newest record.
            lacks_standby: whether the run has standbys, but none has acknowledged the record.
        """

    # -- readers ----------------------------------------------------------------------------------

    @abstractmethod
    async def updates_for(self, fragment: int, held: Version | None) -> Sequence[Update]:
        """Returns the updates from ``held`` to the published version, or none for now."""

    @abstractmethod
    def fetch_range(
        self, fetch: pb.FetchRangeRequest, stripes: WatchStripes
    ) -> AsyncGenerator[pb.WatchResponse]:
        """Answers the fetch of a range or a part that came to the leader. Raises DilocoError."""

    @abstractmethod
    async def keep_only(self, versions: Collection[FragmentVersion]) -> None:
        """Keeps versions for the readers of cuts; see `KeptCopies`. Raises DilocoError."""

    @abstractmethod
    def pin(self, cut: Cut, on_copied: Callable[[], None]) -> asyncio.Future[None]:
        """Starts to put a cut into its snapshot. The future may fail with a DilocoError.

        ``on_copied`` is called after each file that a shard has written. Cancelling the future
        stops the work.
        """
