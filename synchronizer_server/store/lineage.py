"""Loads the records and fragments that a synchronizer resumes from."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from pathlib import Path

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.outer import FragmentState
from decoupled_diloco.storage import presence
from decoupled_diloco.storage.fragment_log import FileId
from decoupled_diloco.storage.records import DAMAGE, corrupt, newest_complete, readable
from synchronizer_server.store.envelope import Envelope, decode_record
from synchronizer_server.store.files import storage_errors
from synchronizer_server.store.paths import StorePaths

logger = logging.getLogger(__name__)


def load_lineage(
    paths: StorePaths, run_id: str, *, in_memory: bool, on_fragment: Callable[[], None]
) -> tuple[list[Envelope], Mapping[int, FragmentState]]:
    """Reads the lineage of the highest term that has a record.

    It calls ``on_fragment`` after each fragment that it has read.

    Returns:
        The readable records, oldest first, up to the newest complete one, and that one's
        fragments, every byte checked. Both empty in a store without a record. Without
        ``in_memory``, the fragments are `StoredFragments`.

    Raises:
        DilocoError: ``STORE_CORRUPT`` or ``STORE_LOST`` when a record that was complete once is
            not any more; ``STORE_TOO_NEW``; ``STORAGE_FAILED``.
    """
    files = paths.records()
    decode = partial(_decode, run_id)
    if not files:
        _refuse_rounds_without_record(paths)
        return [], {}

    def load(envelope: Envelope) -> Mapping[int, FragmentState]:
        stored = StoredFragments(envelope, paths.file)
        states = {}
        for fragment in stored:
            states[fragment] = stored[fragment]
            if not in_memory:
                states.clear()
            on_fragment()
        return states if in_memory else stored

    with storage_errors(paths.directory):
        envelopes = {file: x for file in files for x in readable([file], decode)}
        try:
            newest, fragments = newest_complete(files, decode, load)
        except DilocoError as error:
            if error.reason not in DAMAGE:
                raise
            path = Path(error.details["path"])
            previous = envelopes.get(files[-2]) if len(files) > 1 else None
            message = f"{error.message}, {_remedy(paths, files[-1].path, previous, path)}"
            raise DilocoError(error.reason, message, path=path) from error
    for file in files:
        if file < newest and file not in envelopes:
            logger.warning("%s cannot be read, and is not needed", file.path)
    return [envelope for file, envelope in envelopes.items() if file <= newest], fragments


def newest_of(kept: list[Envelope], num_terms: int, num_rounds: int) -> list[Envelope]:
    """The last records of each of the newest terms, in the order in which they are given."""
    terms = sorted({envelope.record.term for envelope in kept})[-num_terms:]
    return [
        envelope
        for term in terms
        for envelope in [e for e in kept if e.record.term == term][-num_rounds:]
    ]


def _remedy(paths: StorePaths, newest: Path, previous: Envelope | None, damaged: Path) -> str:
    """Consecutive records share most files, so discarding the newest one does not always help."""
    if previous is not None and not any(
        paths.file(file) == damaged for log in previous.logs for file in log.files
    ):
        return (
            f"or discard this round: move {newest} out of the store, and the run resumes "
            "from the previous record"
        )
    return (
        "restore a snapshot, or restart this synchronizer with an empty store, which an in-sync "
        "peer will fill"
    )


def _decode(run_id: str, data: bytes) -> Envelope:
    envelope = decode_record(data)
    if (envelope.record.run_id, envelope.record.group) != (run_id, 0):
        raise corrupt("it belongs to another run or group")
    return envelope


class StoredFragments(Mapping[int, FragmentState]):
    """The fragments of a cut, rebuilt and checked at each access, so they need not fit into memory.

    It is empty if shards hold them. An access raises ``STORE_CORRUPT``, ``STORE_LOST`` or
    ``STORAGE_FAILED``.

    Args:
        envelope: the cut.
        path_of: returns the path of a file.
    """

    def __init__(self, envelope: Envelope, path_of: Callable[[FileId], Path]) -> None:
        self._envelope = envelope
        self._path_of = path_of

    def __len__(self) -> int:
        return len(self._envelope.logs)

    def __iter__(self) -> Iterator[int]:
        return iter(range(len(self)))

    def __getitem__(self, fragment: int) -> FragmentState:
        envelope = self._envelope
        path_of = self._path_of
        with storage_errors(path_of(envelope.logs[fragment].checkpoint).parent):
            return envelope.replay(fragment, path_of)

    def checked(self) -> StoredFragments:
        """Reads every fragment once, and returns itself."""
        for _ in self.values():
            pass
        return self


def newest_num_shards(paths: StorePaths, run_id: str) -> int | None:
    """Returns the number of shards that the newest readable record names; None without one."""
    with storage_errors(paths.directory):
        found = readable(reversed(paths.records()), partial(_decode, run_id))
        return next((envelope.num_shards for envelope in found), None)


def _refuse_rounds_without_record(paths: StorePaths) -> None:
    """Only a first install writes fragments beyond global step 0 before any record exists."""
    if presence.exists(paths.unfinished):
        return
    for global_step, path in paths.fragments():
        if global_step > 0:
            raise DilocoError(
                Reason.STORE_LOST,
                f"{path} exists, but there is no round record; restore the records (round-*.json) "
                "from a backup, or begin a new run in an empty directory",
                path=path,
            )
