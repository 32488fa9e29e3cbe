"""The published versions, and what is kept of earlier ones for watchers and readers."""

import asyncio
import logging
import shutil
import tempfile
from collections import deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

import numpy as np

from decoupled_diloco.codecs import Payload, get_codec, payload_digest
from decoupled_diloco.kernels import Coded, Floats, bytes_of
from decoupled_diloco.outer import FragmentState
from decoupled_diloco.rpc.wire import version_to
from decoupled_diloco.v1.synchronizer_pb2 import UPDATE_KIND_DELTA, UPDATE_KIND_FULL, UpdateHeader
from decoupled_diloco.v1.types_pb2 import Encoding
from decoupled_diloco.values.versions import DigestKind, Version
from synchronizer_server.runner import Runner

logger = logging.getLogger(__name__)

FULL_CODEC = "fp32"
"""Full fragments are lossless."""


FragmentVersion = tuple[int, Version]

_MIN_FILED_BYTES: Final = 1 << 22
_ROOM_FACTOR: Final = 16
"""A copy moves to disk only if this many would fit, which leaves room for the next checkpoints."""


@dataclass(slots=True, kw_only=True, eq=False)
class Update:
    """One update of a fragment, shared by all watchers.

    Attributes:
        fragment: the fragment.
        base: version on which it builds; None for a full fragment.
        result: version that results.
        codec: name of the payload's codec.
        num_elements: elements of the fragment.
        payload: the encoded change, or the published copy itself.
        known_digest: the digest of the payload; empty until `digest` has computed it.
        range_digest: the digest of the resulting values, if they are only a range of the fragment.
        sharded_bytes: the size of the payload, if the shards hold it and this has none.
    """

    fragment: int
    base: Version | None
    result: Version
    codec: str
    num_elements: int
    payload: Payload
    known_digest: bytes = b""
    range_digest: bytes = b""
    sharded_bytes: int = 0

    @classmethod
    def full(cls, fragment: int, version: Version, published: Floats) -> Update:
        """Returns the update that replaces a fragment; it shares the memory of ``published``."""
        return cls(
            fragment=fragment,
            base=None,
            result=version,
            codec=FULL_CODEC,
            num_elements=len(published),
            payload=bytes_of(published),
        )

    @property
    def num_bytes(self) -> int:
        """The size of the payload, wherever it is."""
        return len(self.payload) or self.sharded_bytes

    def digest(self) -> bytes:
        """Returns the `payload_digest`. The first call reads the whole payload."""
        if not self.known_digest:
            self.known_digest = payload_digest(self.payload)
        return self.known_digest

    def header(self) -> UpdateHeader:
        """Returns the header that precedes the payload, including its `digest`."""
        return UpdateHeader(
            kind=UPDATE_KIND_FULL if self.base is None else UPDATE_KIND_DELTA,
            base=None if self.base is None else version_to(self.base),
            result=version_to(self.result),
            encoding=Encoding(
                codec=self.codec,
                num_elements=self.num_elements,
                payload_bytes=len(self.payload),
                digest=self.digest(),
            ),
        )

    def vector(self) -> Coded:
        """Returns the contents of the payload."""
        return get_codec(self.codec).view(self.payload, self.num_elements)


def without_values(version: Version) -> FragmentState:
    """Returns the state that an `UpdateHistory` gets for a version whose values are elsewhere."""
    state = FragmentState.seeded(np.empty(0, np.float32))
    state.digests[DigestKind.XXH3] = version.digest
    return state


class _FragmentHistory(NamedTuple):
    version: Version
    state: FragmentState
    full: Update
    chain: deque[Update]


class UpdateHistory:
    """The published state and the retained updates of every fragment.

    A fragment retains its newest update, and earlier ones while all of them together are smaller
    than the fragment itself. A watcher that lags further gets the whole fragment.

    Args:
        num_retained: the most updates that are kept per fragment.
    """

    def __init__(self, num_retained: int) -> None:
        self._num_retained = num_retained
        self._histories: list[_FragmentHistory] = []
        self.global_steps: list[int] = []
        """The global step of each published version. Every answer and update carries the list."""

    def start(self, versions: Sequence[Version], states: Sequence[FragmentState]) -> None:
        """Initializes from one version and state per fragment."""
        self.global_steps = [version.global_step for version in versions]
        self._histories = [
            self._history(fragment, version, state)
            for fragment, (version, state) in enumerate(zip(versions, states, strict=True))
        ]

    def _history(self, fragment: int, version: Version, state: FragmentState) -> _FragmentHistory:
        full = Update.full(fragment, version, state.published)
        return _FragmentHistory(version, state, full, deque(maxlen=self._num_retained))

    @property
    def num_fragments(self) -> int:
        """Fragments that are published; 0 before the seed."""
        return len(self._histories)

    def version(self, fragment: int) -> Version:
        """Returns the published version."""
        return self._histories[fragment].version

    def versions(self) -> tuple[Version, ...]:
        """Returns the published version of every fragment."""
        return tuple([history.version for history in self._histories])

    def state(self, fragment: int) -> FragmentState:
        """Returns the state of the published version."""
        return self._histories[fragment].state

    def published(self, fragment: int) -> Floats:
        """Returns the published copy, fp32 [n], which never changes."""
        return self.state(fragment).published

    def newest_update(self, fragment: int) -> Update | None:
        """Returns the change that produced the published version, if this term has made one."""
        chain = self._histories[fragment].chain
        return chain[-1] if chain else None

    def is_previous(self, fragment: int, base: Version) -> bool:
        """Whether the newest update of a fragment builds on ``base``, an older version."""
        newest = self.newest_update(fragment)
        return bool(newest and newest.base and newest.base.digest == base.digest)

    def publish(self, update: Update, state: FragmentState) -> None:
        """Publishes a new version. A full update ends the history of its fragment."""
        fragment = update.fragment
        self.global_steps[fragment] = update.result.global_step
        before = self._histories[fragment]
        history = self._histories[fragment] = self._history(fragment, update.result, state)
        if update.base is None:
            return
        assert update.base == before.version, "updates follow one another"
        history.chain.extend([*before.chain, update])
        while len(history.chain) > 1 and not saves_bytes(history.chain):
            history.chain.popleft()

    def plan(self, fragment: int, held: Version | None) -> list[Update]:
        """Returns the updates that bring a watcher from ``held`` to the published version.

        This is the chain of retained updates if it exists and is smaller than the full fragment,
        and the full fragment otherwise. A version outside this lineage is replaced, even if its
        number is higher.
        """
        history = self._histories[fragment]
        if held == history.version:
            # Compare whole versions, not just digests. An update that changes no value still
            # changes the base that the watcher's next push must name.
            return []
        chain = _chain_from(history, held) if held is not None else []
        return chain if chain and saves_bytes(chain) else [history.full]

    def num_missed(self, fragment: int, held: Version | None) -> int:
        """Returns the number of retained updates that build on ``held``."""
        return 0 if held is None else len(_chain_from(self._histories[fragment], held))

    def full(self, fragment: int) -> Update:
        """Returns the published version as a full fragment."""
        return self._histories[fragment].full


def saves_bytes(chain: Sequence[Update]) -> bool:
    """Whether one or more updates are smaller than their full fragment, which is sent otherwise."""
    return sum(len(update.payload) for update in chain) < 4 * chain[0].num_elements


def _chain_from(history: _FragmentHistory, held: Version) -> list[Update]:
    """Returns the retained updates that build on ``held``; empty if there are none."""
    chain = list(history.chain)
    exact = [i for i, update in enumerate(chain) if update.base == held]
    starts = exact or [i for i, x in enumerate(chain) if x.base and x.base.digest == held.digest]
    return chain[starts[-1] :] if starts else []


class KeptCopies:
    """The copies that one process keeps for the leader's `Cuts`.

    A copy costs nothing while it is current. Once it is replaced, it moves into a nameless file,
    which disappears with its last reference or with the process.

    Args:
        history: the current versions.
        folder: the location of the files; None keeps all copies in memory.
        runner: writes the files, and runs nothing that a round waits for.
    """

    def __init__(self, history: UpdateHistory, folder: Path | None, runner: Runner) -> None:
        self._history = history
        self._folder = folder
        self._runner = runner
        self._copies: dict[FragmentVersion, Floats] = {}
        self._filed: set[FragmentVersion] = set()

    def keep_only(self, versions: Iterable[FragmentVersion]) -> None:
        """Keeps these versions and frees all others.

        Call it regularly, so that replaced versions move to disk. A version can only be kept if it
        is still current the first time that it is listed.
        """
        wanted = set(versions)
        current = wanted & set(enumerate(self._history.versions()))
        self._copies = {key: copy for key, copy in self._copies.items() if key in wanted}
        self._copies |= {key: self._history.published(key[0]) for key in current}
        self._filed &= wanted
        for key in self._copies.keys() - current - self._filed:
            self._file(key)

    def plan(self, fragment: int, version: Version) -> list[Update]:
        """Returns the update that brings a reader to a version; none unless that is kept."""
        copy = self._copies.get((fragment, version))
        return [] if copy is None else [Update.full(fragment, version, copy)]

    def _file(self, key: FragmentVersion) -> None:
        def replace(writing: asyncio.Future[Floats]) -> None:
            if key in self._copies and not writing.cancelled():
                self._copies[key] = writing.result()

        self._filed.add(key)
        copy = self._copies[key]
        if self._folder is not None and copy.nbytes >= _MIN_FILED_BYTES:
            self._runner.submit(partial(_in_file, copy, self._folder)).add_done_callback(replace)


def _in_file(copy: Floats, folder: Path) -> Floats:
    """Returns the same values mapped from a file, or the copy itself if none can be written."""
    try:
        if shutil.disk_usage(folder).free < _ROOM_FACTOR * copy.nbytes:
            return copy
        with tempfile.TemporaryFile(dir=folder) as file:
            file.write(bytes_of(copy))
            file.flush()
            return np.memmap(file, np.float32, "r")
    except OSError as error:
        logger.warning("keeping a fragment for a reader in memory, not in %s: %s", folder, error)
        return copy
