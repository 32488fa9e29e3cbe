"""Finds the newest complete record in a store, and refuses damaged files."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.outer import FragmentState, ShardedState
from decoupled_diloco.storage.fragment_log import FileId, UnusableFileError
from synchronizer_server.store.envelope import Envelope, decode_record
from synchronizer_server.store.files import read_if_exists, storage_errors
from synchronizer_server.store.paths import StorePaths

logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True, kw_only=True)
class _Found:
    """A record file: readable, or the reason why not."""

    term: int
    global_step: int
    path: Path
    content: Envelope | DilocoError


def load_lineage(
    paths: StorePaths, run_id: str, group: int, *, in_memory: bool = True
) -> tuple[list[Envelope], Mapping[int, FragmentState]]:
    """Reads the lineage of the highest term that has a record.

    Returns:
        The readable records, oldest first, up to the newest complete one, and that one's
        fragments, every byte checked. Both empty in a store without a record. Without
        ``in_memory``, the fragments are `StoredFragments`.

    Raises:
        DilocoError: ``STORE_CORRUPT`` or ``STORE_LOST`` when a record that was complete once is
            not any more; ``STORE_TOO_NEW``; ``STORAGE_FAILED``.
    """
    found = [_examine(run_id, group, *item) for item in paths.records()]
    tip = _newest_complete(paths, found, in_memory=in_memory)
    if tip is None:
        _refuse_rounds_without_record(paths)
        return [], {}
    envelope, fragments = tip
    kept: list[Envelope] = []
    for item in found:
        if isinstance(item.content, Envelope):
            kept.append(item.content)
            if item.content is envelope:
                break
        else:
            logger.warning("%s cannot be read, and is not needed", item.path)
    return kept, fragments


def newest_of(kept: list[Envelope], num_terms: int, num_rounds: int) -> list[Envelope]:
    """The last records of each of the newest terms, in the order in which they are given."""
    terms = sorted({envelope.record.term for envelope in kept})[-num_terms:]
    return [
        envelope
        for term in terms
        for envelope in [e for e in kept if e.record.term == term][-num_rounds:]
    ]


def _newest_complete(
    paths: StorePaths, found: list[_Found], *, in_memory: bool
) -> tuple[Envelope, Mapping[int, FragmentState]] | None:
    """Walks back from the newest record to the first complete one.

    Only a record that was not forced out may be passed over: it can be torn by a crash of the
    machine. Any other was complete once, and passing it over would lose published rounds.
    """
    for index, item in reversed(list(enumerate(found))):
        try:
            if isinstance(item.content, DilocoError):
                raise item.content
            stored = StoredFragments(item.content, paths.file)
            return item.content, dict(stored) if in_memory else stored.checked()
        except DilocoError as error:
            if error.reason not in (Reason.STORE_CORRUPT, Reason.STORE_LOST):
                raise
            if not _may_be_torn(found, index):
                path = Path(error.details["path"])
                message = f"{error.message}, {_remedy(paths, found, path)}"
                raise DilocoError(error.reason, message, path=path) from error
            logger.warning(
                "round %d of term %d was not complete when the machine stopped, falling back to "
                "the previous round: %s",
                item.global_step,
                item.term,
                error.message,
            )
    return None


def _may_be_torn(found: list[_Found], index: int) -> bool:
    """Tells whether a record may have been left incomplete by a crash of the machine.

    The oldest record of a term never is: it was forced out when it was written, or before older
    ones were removed. An unreadable record cannot say how it was written; the nearest readable one
    before it in its term does.
    """
    own = found[index]
    before = [item.content for item in found[:index] if item.term == own.term]
    if isinstance(own.content, Envelope):
        return bool(before) and not own.content.forced
    readable = [content for content in before if isinstance(content, Envelope)]
    return bool(readable) and readable[-1].durability != "disk"


def _remedy(paths: StorePaths, found: list[_Found], damaged: Path) -> str:
    """Consecutive records share most files, so discarding the newest one does not always help."""
    previous = found[-2].content if len(found) > 1 else None
    if isinstance(previous, Envelope) and not any(
        paths.file(file) == damaged for log in previous.logs for file in log.files
    ):
        return (
            f"or discard this round: move {found[-1].path} out of the store, and the run resumes "
            "from the previous record"
        )
    return (
        "restore a snapshot, or restart this synchronizer with an empty store, which an in-sync "
        "peer will fill"
    )


def _examine(run_id: str, group: int, term: int, global_step: int, path: Path) -> _Found:
    """Reads one record file; damage is returned, not raised."""
    content: Envelope | DilocoError
    try:
        content = decode_record(read_if_exists(path) or b"")
        record = content.record
        if (record.run_id, record.group) != (run_id, group):
            content = _damaged_record(path, "it belongs to another run or group")
        elif (record.term, record.global_step) != (term, global_step):
            content = _damaged_record(path, "its round does not match its file name")
    except DilocoError as error:
        if error.reason is Reason.STORE_TOO_NEW:
            # No damage that may be passed over: rounds were published on top of it.
            raise DilocoError(error.reason, f"{path}: {error.message}", path=path) from error
        if error.reason is not Reason.STORE_CORRUPT:
            raise
        content = _damaged_record(path, error.message)
    return _Found(term=term, global_step=global_step, path=path, content=content)


class StoredFragments(Mapping[int, FragmentState]):
    """The fragments of a cut, rebuilt and checked at each access, so they need not fit into memory.

    An access raises ``STORE_CORRUPT``, ``STORE_LOST`` or ``STORAGE_FAILED``.

    Args:
        envelope: the cut.
        path_of: returns the path of a file.
    """

    def __init__(self, envelope: Envelope, path_of: Callable[[FileId], Path]) -> None:
        self._envelope, self._path_of = envelope, path_of

    def __len__(self) -> int:
        return len(self._envelope.record.versions)

    def __iter__(self) -> Iterator[int]:
        return iter(range(len(self)))

    def __getitem__(self, fragment: int) -> FragmentState:
        envelope, path_of = self._envelope, self._path_of
        version = envelope.record.versions[fragment]
        if envelope.num_shards > 1:
            return ShardedState.of(version, envelope.num_shards)
        log = envelope.logs[fragment]
        try:
            with storage_errors(path_of(log.checkpoint).parent):
                return log.replay(lambda file: path_of(file).open("rb"), version)
        except UnusableFileError as error:
            raise _unusable(error.reason, path_of(error.file), error.problem) from error

    def checked(self) -> StoredFragments:
        """Reads every fragment once, and returns itself."""
        for _ in self.values():
            pass
        return self


def newest_num_shards(paths: StorePaths, run_id: str, group: int) -> int | None:
    """Returns the number of shards that the newest readable record names; None without one."""
    found = (_examine(run_id, group, *item).content for item in reversed(paths.records()))
    return next((x.num_shards for x in found if isinstance(x, Envelope)), None)


def _damaged_record(path: Path, damage: str) -> DilocoError:
    return _unusable(Reason.STORE_CORRUPT, path, f"is damaged: {damage}")


def _unusable(reason: Reason, path: Path, problem: str) -> DilocoError:
    return DilocoError(reason, f"{path} {problem}; restore it from a backup", path=path)


def _refuse_rounds_without_record(paths: StorePaths) -> None:
    """A fragment of t > 0 is written only when a record is there, but for a first install."""
    if paths.unfinished.exists():
        return
    for global_step, path in paths.fragments():
        if global_step > 0:
            raise DilocoError(
                Reason.STORE_LOST,
                f"{path} exists, but there is no round record; restore the records (round-*.json) "
                "from a backup, or begin a new run in an empty directory",
                path=path,
            )
